//! The choice among the nodes of a cluster.
//!
//! A node is probed before it gets a request. A probe has no token and changes nothing, so it can be abandoned at any
//! time, whereas a change that a hung node has accepted may still take effect.

use std::io::ErrorKind;
use std::sync::atomic::Ordering;
use std::sync::mpsc::{self, RecvTimeoutError};
use std::thread;
use std::time::Duration;

use ureq::http::{Method, Request};

use crate::{Client, ClientError, EXIT_NO_NODE, Reply, is_loopback};
use ashlar_api::MemberState;
use ashlar_state::ApiErrorKind;

/// Timeout of a probe. A node without a quorum says so after 1.5 s.
const PROBE_TIMEOUT: Duration = Duration::from_secs(4);
/// The time after which the next node is probed too.
const PROBE_STAGGER: Duration = Duration::from_millis(400);
/// Interval between the probes of a node that has not answered a request yet.
const WATCH_INTERVAL: Duration = Duration::from_secs(2);
/// The number of unanswered probes in a row after which a change is abandoned. One suffices for a read.
const SILENT_PROBES_MAX: u32 = 3;
/// Maximum number of nodes that get the same request. Those that fail their probe do not count.
const ATTEMPTS_MAX: usize = 3;
/// A client learns the addresses of other nodes until it has this many.
const ADDRESSES_MAX: usize = 16;

enum Probe {
    /// The node is ready, and has a quorum.
    Fit,
    /// The node answers, but is starting, stopping or without a quorum.
    Unfit,
    /// The node refuses connections or cannot be verified. It may still complete its requests.
    Closed(ClientError),
    Silent(ClientError),
}

impl Client {
    /// Returns a client that also knows the API addresses of the cluster's other nodes, up to 16 addresses in all.
    ///
    /// A client without a CA learns nothing, because it could not verify the other nodes.
    ///
    /// # Errors
    /// If no node answers.
    pub fn with_other_nodes(&self) -> Reply<Self> {
        if self.credentials.ca.is_none() {
            return Ok(self.clone());
        }
        let mut addresses: Vec<_> =
            self.addresses.iter().map(|it| it.trim_start_matches("https://").to_owned()).collect();
        // The loopback address of a node is of use only on its machine.
        let is_local = self.bases.iter().all(|base| base.parse().is_ok_and(|uri| is_loopback(&uri)));
        let members = self.nodes()?.nodes.into_iter().filter(|node| node.state != MemberState::Removed);
        for address in members.filter_map(|node| node.api_address) {
            let is_usable = !address.ip().is_unspecified() && (is_local || !address.ip().is_loopback());
            if is_usable && addresses.len() < ADDRESSES_MAX && !addresses.contains(&address.to_string()) {
                addresses.push(address.to_string());
            }
        }
        Ok(self.at(&addresses.join(",")))
    }

    /// Returns the addresses of this client, separated by commas.
    pub fn addresses(&self) -> String {
        self.addresses.join(",")
    }

    /// Runs all requests of `operation` against one node, and starts over with another if it fails because something
    /// is unavailable, as `is_unavailable` tells. The operation must be safe to repeat after any of its requests.
    pub fn repeat_on_failure<T, E: From<ClientError>>(
        &self,
        operation: impl Fn(&Client) -> Result<T, E>,
        is_unavailable: impl Fn(&E) -> bool,
    ) -> Result<T, E> {
        self.fail_over(operation, |_, error| is_unavailable(error))
    }

    /// Sends a request and returns the body of a successful response.
    pub(crate) fn request(&self, method: Method, path: &str, body: Vec<u8>) -> Reply<Vec<u8>> {
        if self.bases.len() == 1 {
            return self.exchange(method, path, body);
        }
        let may_repeat = |node: &Client, error: &ClientError| {
            // Another node would fail alike if this one is fit.
            let is_at_fault = || error.exit_code == EXIT_NO_NODE || !matches!(node.probe(), Probe::Fit);
            (method == Method::GET || !error.may_have_changed())
                && error.detail.kind == ApiErrorKind::Unavailable
                && is_at_fault()
        };
        self.fail_over(|node| node.watched_exchange(method.clone(), path, body.clone()), may_repeat)
    }

    /// Calls `attempt` with a client of one node after another, for as long as `may_repeat` accepts its error.
    fn fail_over<T, E: From<ClientError>>(
        &self,
        attempt: impl Fn(&Client) -> Result<T, E>,
        may_repeat: impl Fn(&Client, &E) -> bool,
    ) -> Result<T, E> {
        if self.bases.len() == 1 || self.pinned.is_some() {
            return attempt(self);
        }
        let count = self.bases.len();
        let first = self.current.load(Ordering::Relaxed);
        let mut candidates: Vec<_> = (0..count).map(|offset| (first + offset) % count).collect();
        let mut failure = None;
        for _ in 0..ATTEMPTS_MAX.min(count) {
            let index = match self.choose(&candidates) {
                Ok(index) => index,
                Err(error) => return Err(failure.unwrap_or_else(|| error.into())),
            };
            self.current.store(index, Ordering::Relaxed);
            let node = self.node_at(index);
            match attempt(&node) {
                Err(error) if may_repeat(&node, &error) => failure = failure.or(Some(error)),
                result => return result,
            }
            candidates.retain(|candidate| *candidate != index);
        }
        Err(failure.expect("there was an attempt"))
    }

    fn node_at(&self, index: usize) -> Self {
        Self { pinned: Some(index), ..self.clone() }
    }

    /// Returns the first of `candidates` that proves fit, or else one that answers, because it may still report its
    /// status. There must be a candidate.
    fn choose(&self, candidates: &[usize]) -> Reply<usize> {
        let (sender, results) = mpsc::channel();
        let mut started = 0;
        let mut failed = Vec::new();
        while failed.len() < candidates.len() {
            if let Some(&index) = candidates.get(started) {
                let node = self.node_at(index);
                let sender = sender.clone();
                let rank = started;
                thread::spawn(move || drop(sender.send((rank, node.probe()))));
                started += 1;
            }
            match results.recv_timeout(PROBE_STAGGER) {
                Ok((rank, Probe::Fit)) => return Ok(candidates[rank]),
                Ok(result) => failed.push(result),
                Err(_) => {}
            }
        }
        // A node that cannot be verified says more about the problem than one that is down.
        let severity = |probe: &Probe| match probe {
            Probe::Fit | Probe::Unfit => 0,
            Probe::Closed(error) | Probe::Silent(error) => 1 + u8::from(error.exit_code == EXIT_NO_NODE),
        };
        let best = failed.into_iter().min_by_key(|(rank, probe)| (severity(probe), *rank));
        match best.expect("there is a candidate") {
            (rank, Probe::Fit | Probe::Unfit) => Ok(candidates[rank]),
            (_, Probe::Closed(mut error) | Probe::Silent(mut error)) => {
                error.detail.cause += &format!("; none of the {} addresses works", candidates.len());
                Err(error)
            }
        }
    }

    fn probe(&self) -> Probe {
        let request = match self.url("/readyz?quorum=true") {
            Ok(url) => Request::get(url).body(Vec::<u8>::new()).expect("the URL is valid"),
            Err(error) => return Probe::Closed(error),
        };
        // The connection is reused only if the body has been read.
        let response = self.trust.run(request, PROBE_TIMEOUT);
        let status = response.and_then(|mut it| it.body_mut().read_to_vec().map(|_| it.status()));
        match status {
            Ok(status) if status.is_success() => Probe::Fit,
            Ok(_) => Probe::Unfit,
            Err(error) if matches!(&error, ureq::Error::Io(it) if it.kind() == ErrorKind::ConnectionRefused) => {
                Probe::Closed(self.no_response(&error, false))
            }
            Err(error) => Probe::Silent(self.no_response(&error, false)),
        }
    }

    /// Sends a request to one node, and waits for the response for as long as the node answers probes.
    fn watched_exchange(&self, method: Method, path: &str, body: Vec<u8>) -> Reply<Vec<u8>> {
        let (changes, (sender, reply)) = (method != Method::GET, mpsc::channel());
        let node = self.clone();
        let path = path.to_owned();
        thread::spawn(move || drop(sender.send(node.exchange(method, &path, body))));
        let mut silent_probes = 0;
        while silent_probes < if changes { SILENT_PROBES_MAX } else { 1 } {
            match reply.recv_timeout(WATCH_INTERVAL) {
                Ok(result) => return result,
                Err(RecvTimeoutError::Timeout) if matches!(self.probe(), Probe::Silent(_)) => {
                    silent_probes += 1
                }
                Err(RecvTimeoutError::Timeout) => silent_probes = 0,
                Err(RecvTimeoutError::Disconnected) => break,
            }
        }
        let timeout = ureq::Error::Timeout(ureq::Timeout::RecvResponse);
        reply.try_recv().unwrap_or_else(|_| Err(self.no_response(&timeout, changes)))
    }
}

#[cfg(test)]
mod tests {
    use std::io::{BufRead, BufReader, Write};
    use std::net::TcpListener;
    use std::sync::{Arc, Mutex};
    use std::time::Instant;

    use super::*;
    use crate::credentials::Credentials;
    use ashlar_api::ErrorBody;
    use ashlar_state::ApiError;

    #[derive(Clone, Copy, PartialEq)]
    enum Behavior {
        Works,
        /// Accepts connections, and never answers.
        Hangs,
        HasNoQuorum,
        /// Passes one probe, and then hangs.
        HangsSoon,
        /// Passes one probe, and then loses its quorum.
        LosesQuorum,
        /// Passes probes, and closes the connections of requests.
        Crashes,
        /// Passes probes, and fails requests because another node is down.
        NeedsOtherNode,
    }

    /// A mock node: its address, and the requests that it has received apart from probes.
    struct Node(String, Arc<Mutex<Vec<String>>>);

    fn node(behavior: Behavior) -> Node {
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let node = Node(listener.local_addr().unwrap().to_string(), Arc::default());
        let requests = node.1.clone();
        thread::spawn(move || {
            let mut held = Vec::new();
            for (number, mut stream) in listener.incoming().flatten().enumerate() {
                let lines = BufReader::new(&stream).lines().map_while(Result::ok);
                let head = lines.take_while(|line| !line.is_empty()).collect::<Vec<_>>().join("\n");
                let is_probe = head.contains("/readyz");
                requests.lock().unwrap().extend((!is_probe).then_some(head));
                let works = match behavior {
                    Behavior::Hangs | Behavior::HangsSoon if behavior == Behavior::Hangs || number > 0 => {
                        held.push(stream);
                        continue;
                    }
                    Behavior::Crashes if !is_probe => continue,
                    Behavior::HasNoQuorum => false,
                    Behavior::LosesQuorum => number == 0,
                    Behavior::NeedsOtherNode => is_probe,
                    _ => true,
                };
                let error =
                    ErrorBody { error: ApiError::new(ApiErrorKind::Unavailable, "do it", "it is down") };
                let (status, body) = if works {
                    (200, "{}".to_owned())
                } else {
                    (503, serde_json::to_string(&error).unwrap())
                };
                let head =
                    format!("HTTP/1.1 {status} X\r\nconnection: close\r\ncontent-length: {}", body.len());
                let _ = write!(stream, "{head}\r\n\r\n{body}");
            }
        });
        node
    }

    /// Returns a client of `nodes`, after the address of a dead one.
    fn client(nodes: &[Node]) -> Client {
        let addresses: Vec<_> = nodes.iter().map(|node| node.0.as_str()).collect();
        Client::new(&format!("127.0.0.1:1, {}", addresses.join(",")), Credentials::none())
    }

    fn counts<const N: usize>(nodes: &[Node; N]) -> [usize; N] {
        nodes.each_ref().map(|node| node.1.lock().unwrap().len())
    }

    #[test]
    fn a_change_reaches_only_a_fit_node() {
        let nodes = [Behavior::Hangs, Behavior::HasNoQuorum, Behavior::Works].map(node);
        let (client, began) = (client(&nodes), Instant::now());
        client.delete_volume("db").unwrap();
        assert!(began.elapsed() < Duration::from_secs(20) && client.base().ends_with(&nodes[2].0));
        assert_eq!(counts(&nodes), [0, 0, 1]);
    }

    #[test]
    fn a_read_leaves_a_node_that_hangs_meanwhile() {
        let nodes = [Behavior::HangsSoon, Behavior::Works].map(node);
        let began = Instant::now();
        client(&nodes).openapi().unwrap();
        assert!(began.elapsed() < Duration::from_secs(30));
        assert_eq!(counts(&nodes), [1, 1]);
    }

    #[test]
    fn a_change_is_repeated_only_if_it_had_no_effect() {
        let nodes = [Behavior::Crashes, Behavior::Works].map(node);
        assert!(client(&nodes).delete_volume("db").unwrap_err().may_have_changed());
        assert_eq!(counts(&nodes), [1, 0]);
        client(&nodes).repeat_on_failure(|it| it.delete_volume("db"), |_| true).unwrap();
        assert_eq!(counts(&nodes), [2, 1]);

        let nodes = [Behavior::LosesQuorum, Behavior::Works].map(node);
        client(&nodes).delete_volume("db").unwrap();
        assert_eq!(counts(&nodes), [1, 1]);
    }

    #[test]
    fn the_error_of_a_fit_node_is_final() {
        let nodes = [Behavior::NeedsOtherNode, Behavior::Works].map(node);
        assert_eq!(client(&nodes).openapi().unwrap_err().detail.cause, "it is down");
        assert_eq!(counts(&nodes), [1, 0]);
    }

    #[test]
    fn an_unfit_node_is_the_last_resort() {
        assert_eq!(client(&[node(Behavior::HasNoQuorum)]).openapi().unwrap_err().detail.cause, "it is down");
        let error =
            Client::new("127.0.0.1:1,127.0.0.1:2", Credentials::none()).delete_volume("db").unwrap_err();
        assert!(error.exit_code == EXIT_NO_NODE && !error.may_have_changed(), "{error:?}");
        assert!(error.detail.cause.ends_with("none of the 2 addresses works"), "{error:?}");
    }

    #[test]
    fn a_path_of_the_first_node_is_never_sent_to_another() {
        let nodes = [node(Behavior::Works)];
        let request = ashlar_api::AddDeviceRequest {
            path: "/dev/sda".into(),
            size_bytes: None,
            class: None,
            force: true,
            accept_loss: None,
            node: None,
        };
        assert_eq!(client(&nodes).add_device(&request).unwrap_err().exit_code, EXIT_NO_NODE);
        assert_eq!(client(&nodes).disk_loss("/dev/sda", None).unwrap_err().exit_code, EXIT_NO_NODE);
        assert_eq!(counts(&nodes), [0]);
    }
}
