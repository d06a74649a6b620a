//! Helpers to run the binary, and a mock node that answers its requests.

use std::io::{BufRead, BufReader, Read, Write};
use std::net::{TcpListener, TcpStream};
use std::process::{Command, Output, Stdio};
use std::thread::JoinHandle;

use serde_json::Value;

use crate::binary;

pub fn ashlar(arguments: &[&str]) -> Command {
    let mut command = Command::new(binary::path());
    command.args(arguments).env_remove("ASHLAR_API").stdin(Stdio::null());
    // The CA of a node on this machine would make the client speak HTTPS to a mock node.
    command.env("ASHLAR_TOKEN_FILE", "/nowhere/admin.token").env_remove("ASHLAR_CA_FILE");
    command.env("XDG_CONFIG_HOME", "/nowhere").env_remove("ASHLAR_CONTEXT");
    command
}

/// Runs `command`, checks its exit code and that it printed no panic or backtrace, and returns stdout and
/// stderr.
pub fn run(mut command: Command, code: i32) -> (String, String) {
    let Output { status, stdout, stderr } = command.output().unwrap();
    let (stdout, stderr) = (String::from_utf8(stdout).unwrap(), String::from_utf8(stderr).unwrap());
    assert_eq!(status.code(), Some(code), "{command:?}\n{stdout}{stderr}");
    assert!(!stderr.contains("panicked") && !stderr.contains("backtrace"), "{stderr}");
    (stdout, stderr)
}

/// A request received by the mock node: the request line without the HTTP version, and the body.
pub type Request = (String, Value);

/// A mock node.
pub struct MockNode {
    pub address: String,
    thread: JoinHandle<Vec<Request>>,
}

impl MockNode {
    /// Starts a server that answers one request with each of `replies`, in order.
    pub fn new(replies: Vec<(u16, Value)>) -> Self {
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let address = listener.local_addr().unwrap().to_string();
        let serve = move || replies.into_iter().map_while(|reply| answer(&listener, reply)).collect();
        Self { address, thread: std::thread::spawn(serve) }
    }

    /// Stops the server, even if replies remain, and returns the requests that it received.
    pub fn requests(self) -> Vec<Request> {
        // A connection without a request tells the server to stop.
        drop(TcpStream::connect(&self.address));
        self.thread.join().unwrap()
    }
}

/// Answers one request and returns it. Returns `None` if the connection closes without a request.
fn answer(listener: &TcpListener, (status, body): (u16, Value)) -> Option<Request> {
    let (mut stream, _) = listener.accept().unwrap();
    let mut reader = BufReader::new(stream.try_clone().unwrap());
    let mut line = || {
        let mut line = String::new();
        reader.read_line(&mut line).unwrap();
        line.trim_end().to_owned()
    };
    let first = line();
    if first.is_empty() {
        return None;
    }
    let mut length = 0;
    loop {
        let header = line().to_ascii_lowercase();
        if header.is_empty() {
            break;
        }
        if let Some(value) = header.strip_prefix("content-length:") {
            length = value.trim().parse().unwrap();
        }
    }
    let mut request = vec![0; length];
    reader.read_exact(&mut request).unwrap();
    let body = body.to_string();
    let head = format!("HTTP/1.1 {status} X\r\ncontent-length: {}\r\nconnection: close\r\n\r\n", body.len());
    stream.write_all((head + &body).as_bytes()).unwrap();
    let request = if request.is_empty() { Value::Null } else { serde_json::from_slice(&request).unwrap() };
    Some((first.trim_end_matches(" HTTP/1.1").to_owned(), request))
}

/// Runs a command against a mock node with `replies`. Returns stdout, stderr and the requests received.
pub fn run_with(arguments: &[&str], replies: Vec<(u16, Value)>, code: i32) -> (String, String, Vec<Request>) {
    let node = MockNode::new(replies);
    let mut command = ashlar(arguments);
    command.env("ASHLAR_API", &node.address);
    let (stdout, stderr) = run(command, code);
    (stdout, stderr, node.requests())
}
