//! Sets and misuses every kind of secret, and searches logs, metrics, API responses and errors for them.
//!
//! Only the command that generates a secret may print it.

use std::collections::{BTreeMap, BTreeSet};
use std::io::{Read, Write};
use std::net::TcpStream;
use std::path::Path;

use ashlar_control::store::{FILE_NAME, read_state};
use ashlar_load::client::HostOptions;
use ashlar_nvmeof::view::{DhchapKey, DhchapKeys, Hash, TlsKey};
use ashlar_state::{KeyRing, MasterKey, Name};
use base64::prelude::{BASE64_STANDARD, BASE64_URL_SAFE_NO_PAD, Engine};
use serde_json::{Value, json};

use super::*;
use crate::harness::binary;
use crate::harness::bucket::start_bucket;
use crate::harness::initiator::Initiator;
use crate::harness::node::expect_startup_error;
use crate::harness::slots::{chunks_on, superblock_of};
use crate::protocols::iscsi::iqn;

/// Returns the patterns that reveal `secret`. They come from its middle, so that they also match a malformed copy.
fn patterns(secret: &[u8]) -> Vec<Vec<u8>> {
    // A hex dump breaks a text into lines of 16 characters, which leaves one of these halves intact.
    let halves = secret[(secret.len() / 6 * 3).min((secret.len() - 12) / 3 * 3)..][..12].chunks(6);
    let mut patterns = Vec::from_iter(halves.map(|half| BASE64_URL_SAFE_NO_PAD.encode(half).into_bytes()));
    // The text form of a secret may be encoded once more.
    for form in
        [secret.to_vec(), hex::encode(secret).into_bytes(), BASE64_STANDARD.encode(secret).into_bytes()]
    {
        let middle = &form[form.len() / 2 - 7..][..14];
        let mut texts =
            vec![hex::encode(middle), hex::encode_upper(middle), middle.escape_ascii().to_string()];
        for array in [format!("{middle:?}"), format!("{middle:x?}"), format!("{middle:02x?}")] {
            let elements = array.trim_matches(['[', ']']);
            texts.extend([elements.to_owned(), elements.replace(' ', "")]);
        }
        for aligned in middle.windows(12) {
            texts.extend([BASE64_STANDARD.encode(aligned), BASE64_URL_SAFE_NO_PAD.encode(aligned)]);
        }
        patterns.extend(texts.into_iter().map(String::into_bytes).chain([middle.to_vec()]));
    }
    patterns
}

/// The secrets by their names, and the outputs by their sources.
#[derive(Default)]
struct Audit {
    secrets: Vec<(&'static str, Vec<u8>)>,
    outputs: Vec<(String, Vec<u8>)>,
}

impl Audit {
    fn secret(&mut self, name: &'static str, bytes: &[u8]) {
        self.secrets.push((name, bytes.to_vec()));
    }

    fn new_secret(&mut self, name: &'static str) -> [u8; 32] {
        let mut bytes = [0; 32];
        getrandom::fill(&mut bytes).unwrap();
        self.secret(name, &bytes);
        bytes
    }

    fn output(&mut self, source: &str, bytes: impl Into<Vec<u8>>) {
        self.outputs.push((source.to_owned(), bytes.into()));
    }

    fn leaks(&self) -> BTreeSet<String> {
        let prefix = |bytes: &[u8]| usize::from(u16::from_le_bytes([bytes[0], bytes[1]]));
        let mut by_prefix: Vec<Vec<(&str, Vec<u8>)>> = vec![Vec::new(); 1 << 16];
        for (name, secret) in &self.secrets {
            for pattern in patterns(secret) {
                by_prefix[prefix(&pattern)].push((*name, pattern));
            }
        }
        let mut leaks = BTreeMap::new();
        for (source, output) in &self.outputs {
            for (at, start) in output.windows(2).enumerate() {
                for (name, _) in by_prefix[prefix(start)].iter().filter(|it| output[at..].starts_with(&it.1))
                {
                    leaks
                        .insert((name, source), String::from_utf8_lossy(&output[at.saturating_sub(200)..at]));
                }
            }
        }
        leaks.iter().map(|((name, source), before)| format!("{name} in {source}, after: {before}")).collect()
    }
}

fn traced(dir: &NodeDir) -> Command {
    let mut command = dir.command();
    command.env("ASHLAR_LOG", "trace");
    command
}

/// A node whose outputs are recorded. The node and its objects are all named `db`, except for the host.
struct Subject {
    node: Node,
    dir: NodeDir,
    audit: Audit,
    s3_secret: String,
    /// Requests with an unexpected result, which therefore have not covered what they should.
    unexpected: Vec<String>,
}

impl Subject {
    /// Runs a command line in the node's directory.
    fn cli(&mut self, line: &str, succeeds: bool) {
        let mut command = self.node.cli_command();
        command.args(line.split(' ')).current_dir(self.dir.path("")).env("ASHLAR_LOG", "trace");
        command.env("AWS_ACCESS_KEY_ID", "test").env("AWS_SECRET_ACCESS_KEY", &self.s3_secret);
        let output = command.output().unwrap();
        let text = String::from_utf8([output.stdout, output.stderr].concat()).unwrap();
        if output.status.success() != succeeds || text.contains("Usage:") {
            self.unexpected.push(format!("{line}: {text}"));
        }
        self.audit.output(line, text);
    }

    /// Runs a command line that ends with an option for a file: with malformed copies of `secret`, then with it.
    fn cli_with_file(&mut self, line: &str, secret: &str) {
        for text in [&format!("{secret}\u{7}"), &secret.repeat(20), secret] {
            write_private(&self.dir.path("secret"), text);
            self.cli(&format!("{line} secret"), text == secret);
        }
    }

    fn admin_token(&self) -> String {
        fs::read_to_string(self.dir.data().join("admin.token")).unwrap().trim().to_owned()
    }

    /// Sends a request whose status must start with `status`, and returns the body of the response.
    fn http(&mut self, request: &str, token: &str, body: &str, status: &str) -> Value {
        let (mut stream, mut response) = (TcpStream::connect(&self.node.api).unwrap(), Vec::new());
        let message = format!(
            "{request} HTTP/1.0\r\nhost: localhost\r\nauthorization: Bearer {token}\r\n\
             content-type: application/json\r\ncontent-length: {}\r\n\r\n{body}",
            body.len()
        );
        stream.set_read_timeout(Some(TIMEOUT)).unwrap();
        stream.write_all(message.as_bytes()).unwrap();
        stream.read_to_end(&mut response).unwrap();
        let text = String::from_utf8_lossy(&response).into_owned();
        if !text.split(' ').nth(1).is_some_and(|actual| actual.starts_with(status)) {
            self.unexpected.push(format!("{request} {body}: {text}"));
        }
        self.audit.output(&format!("{request} {body}"), response);
        serde_json::from_str(text.split_once("\r\n\r\n").unwrap().1).unwrap_or_default()
    }

    /// Sends `body` with malformed copies of `secret` in place of its null, and then the secret as the whole body.
    fn send_malformed(&mut self, request: &str, body: &Value, secret: &str) {
        let values = [json!(format!("{secret}\u{7}")), json!(secret.repeat(20)), json!([secret])];
        let values = values.iter().map(Value::to_string).chain([format!("\"{secret}")]);
        let token = self.admin_token();
        for body in
            values.map(|value| body.to_string().replace("null", &value)).chain([json!(secret).to_string()])
        {
            self.http(request, &token, &body, "4");
        }
    }

    fn use_api_tokens(&mut self) {
        let (admin, created) = (self.admin_token(), run(&self.node, "token create db --role viewer"));
        let viewer = created.lines().next().unwrap();
        for token in [admin.as_str(), viewer] {
            self.audit.secret("an API token", &hex::decode(token.strip_prefix("ashlar_").unwrap()).unwrap());
            self.http("GET /v1/status", &format!("{token}0"), "", "401");
        }
        self.cli_with_file("volume list --token-file", viewer);
        self.http("GET /v1/tokens", viewer, "", "403");
        self.cli(&format!("token revoke {viewer} --yes"), false);
        self.cli("token revoke db --yes", true);
        self.cli("volume list --token-file secret", false);
    }

    fn use_chap(&mut self) {
        let [secret, mutual, wrong] =
            [(); 3].map(|()| BASE64_STANDARD.encode(self.audit.new_secret("a CHAP secret")));
        let initiator = "iqn.2026-11.test:host";
        self.cli(&format!("host set host --iqn {initiator}"), true);
        self.cli_with_file("host rotate host --yes --chap-secret-file", &secret);
        fs::rename(self.dir.path("secret"), self.dir.path("chap")).unwrap();
        self.cli_with_file("host rotate host --yes --chap-secret-file chap --mutual-secret-file", &mutual);
        self.cli("host rotate host --yes --chap-secret-file chap --mutual-secret-file chap", false);
        self.send_malformed("PUT /v1/hosts/host/chap", &json!({ "chap_secret": null }), &wrong);
        let login = |secret: &str| {
            Initiator::login_chap(&self.node.iscsi, (initiator, secret), &iqn("db"), Some(&mutual)).is_ok()
        };
        assert!(login(&secret) && !login(&wrong));
    }

    /// Leaves a rotation unfinished, and returns a connection with the previous keys.
    fn use_nvme_keys(&mut self) -> Host {
        let [host, controller, next, wrong] =
            [(); 4].map(|()| DhchapKey::new(None, &self.audit.new_secret("a DH-HMAC-CHAP key")).unwrap());
        let [tls, wrong_tls] =
            [(); 2].map(|()| TlsKey::new(Some(Hash::Sha256), &self.audit.new_secret("a TLS key")).unwrap());
        write_private(&self.dir.path("host"), &host.to_text());
        write_private(&self.dir.path("ctrl"), &controller.to_text());
        self.cli("host rotate host --yes --dhchap-key-file host --dhchap-ctrl-key-file host", false);
        self.cli("host rotate host --yes --tls-key-file host", false);
        let line = "host rotate host --yes --dhchap-key-file host --dhchap-ctrl-key-file ctrl --tls-key-file";
        self.cli_with_file(line, &tls.to_text());
        for field in ["dhchap_key", "dhchap_ctrl_key", "dhchap_hash", "tls_key"] {
            for key in [wrong.to_text(), wrong_tls.to_text()] {
                self.send_malformed("PATCH /v1/hosts/host/nvme-keys", &json!({ field: null }), &key);
            }
        }
        let options = |host: &DhchapKey, controller: &DhchapKey, tls: &TlsKey| HostOptions {
            dhchap: Some(DhchapKeys { host: host.clone(), controller: Some(controller.clone()) }),
            tls: Some(tls.clone()),
            ..self.node.host("db")
        };
        for options in [
            options(&wrong, &controller, &tls),
            options(&host, &wrong, &tls),
            options(&host, &controller, &wrong_tls),
        ] {
            let error = Host::connect(&options).err().expect("a wrong key is refused");
            self.audit.output("the initiator", format!("{options:?} {error:?} {error}"));
        }
        let connection = Host::connect(&options(&host, &controller, &tls)).unwrap();
        self.cli_with_file("host rotate host --yes --dhchap-key-file", &next.to_text());
        self.cli("host rotate host --finish", false);
        connection
    }

    fn use_backup_secrets(&mut self) {
        let [key, wrong] = [(); 2].map(|()| hex::encode(self.audit.new_secret("a backup key")));
        let s3 = start_bucket(|method, name, _| {
            (method == "PUT" && name.contains("/groups/")) || name.contains("denied")
        });
        let secret = self.s3_secret.clone();
        let add = format!("backup repository add --create --endpoint http://{s3}");
        self.cli_with_file(&format!("{add} db s3://bucket/db --key-file"), &key);
        self.cli(&format!("{add} other s3://bucket/denied --key-file secret"), false);
        self.cli(
            &format!("backup repository add other s3://bucket/db --endpoint http://test:{secret}@{s3}"),
            false,
        );
        write_private(&self.dir.path("secret"), &wrong);
        self.cli(&format!("{add} other s3://bucket/db --key-file secret"), false);
        self.cli("backup create db --no-wait", true);
        self.node.wait_until("the backup is denied", || {
            let jobs = self.node.client.operations().unwrap().operations;
            jobs.iter()
                .filter(|job| job.kind == "backup")
                .all(|job| format!("{job:?}").contains("denied access"))
        });
        for (field, secret) in [("key", &key), ("credentials", &secret)] {
            let body = json!({ "name": "other", "location": { "url": "s3://bucket/db", field: null } });
            self.send_malformed("POST /v1/backup/repositories", &body, secret);
        }
    }

    fn use_pairing_token(&mut self, remote: &Node) {
        let created = run(remote, "remote token db");
        let token = created.lines().next().unwrap();
        let fields = BASE64_URL_SAFE_NO_PAD.decode(token.strip_prefix("ashlar-pair-").unwrap()).unwrap();
        let fields: Value = serde_json::from_slice(&fields).unwrap();
        self.audit.secret("the pairing token", &hex::decode(fields["secret"].as_str().unwrap()).unwrap());
        self.send_malformed("POST /v1/remotes", &json!({ "name": "db", "token": null }), token);
        self.cli(&format!("remote add db {token}!"), false);
        self.cli(&format!("remote add db {token}"), true);
        self.cli(&format!("remote add other {token}"), false);
        self.cli("mirror enable db --to db", true);
        self.cli("mirror sync db", true);
    }

    /// Returns a second member, which has received the whole control state.
    fn use_join_token(&mut self, dir: &NodeDir) -> Node {
        let token = join_token(&self.node);
        // The secret follows the cluster ID and the hash of the CA certificate.
        self.audit.secret("the join token", &hex::decode(token.split_once('-').unwrap().1).unwrap()[48..80]);
        let joining = |dir: &NodeDir, token: &str| {
            let mut command = traced(dir);
            command.env("ASHLAR_JOIN_TOKEN", token);
            command
        };
        let (node, other) = (dir.start_with(joining(dir, &token)), member("other"));
        self.audit.output("a repeated join", expect_startup_error(joining(&other, &token), 1));
        let output = joining(&member("other"), &format!("{token}00")).output().unwrap();
        assert!(!output.status.success());
        self.audit.output("a malformed join", output.stderr);
        node
    }

    /// Rotates the master key, and returns the new one. Leaves the node with a malformed file.
    fn use_master_keys(&mut self, first: [u8; 32]) -> [u8; 32] {
        let (key, path) = (self.audit.new_secret("the second master key"), self.dir.path("master.key"));
        let text = format!("{}\n{}", hex::encode(first), hex::encode(key));
        write_private(&path, &text);
        self.node.signal("HUP");
        let client = &self.node.client;
        self.node
            .wait_until("the key is reported", || client.master_key().is_ok_and(|it| !it.unused.is_empty()));
        self.cli("master-key rotate", true);
        write_private(&path, &format!("{text}!"));
        self.node.signal("HUP");
        self.node.await_finding(&ashlar_api::codes::security::MASTER_KEY_SOURCE_FAULTY);
        key
    }

    fn get_every_route(&mut self) {
        let token = self.admin_token();
        let devices = self.http("GET /v1/devices", &token, "", "200");
        let document = self.http("GET /v1/openapi.json", &token, "", "200");
        let routes = document["paths"].as_object().unwrap().iter().filter(|it| it.1.get("get").is_some());
        let routes: Vec<_> = routes.map(|it| it.0.as_str()).chain(["/metrics"]).collect();
        assert!(routes.len() > 30, "{routes:?}");
        let parameters = [
            ("hosts/{name}", "hosts/host"),
            ("snapshots/{name}", "snapshots/db@first"),
            ("{name}", "db"),
            ("{group}", "db"),
            ("{number}", "1"),
            ("{path}", "%2Fno-such-disk"),
            ("{device}", devices["devices"][0]["id"].as_str().unwrap()),
            ("/plan", "/plan?change=lose&node=db"),
        ];
        for route in routes {
            let path = parameters.iter().fold(route.to_owned(), |path, (from, to)| path.replace(*from, to));
            self.http(&format!("GET {path}"), &token, "", "200");
        }
    }
}

#[test]
fn no_output_contains_a_secret() {
    let [dir, remote_dir, second_dir] = ["db", "remote", "second"].map(member);
    let (mut audit, [first_key, _]) = (Audit::default(), [&dir, &remote_dir].map(set_master_key));
    audit.secret("the first master key", &first_key);
    let s3_secret = BASE64_STANDARD.encode(audit.new_secret("the S3 secret"));
    let [node, remote] = [&dir, &remote_dir].map(|dir| dir.start_with(traced(dir)));
    add_device(&node, "db", &dir);
    add_device(&remote, "remote", &remote_dir);
    run_eventually(&node, "volume create db --size 16MiB --encrypt");
    node.target("db", &["db"]);
    write_block(&node, "db", 1);

    let mut subject = Subject { node, dir, audit, s3_secret, unexpected: Vec::new() };
    subject.cli("debug check db", true);
    subject.cli("snapshot create db@first", true);
    subject.cli("project create db", true);
    subject.use_api_tokens();
    subject.use_chap();
    subject.use_backup_secrets();
    subject.use_pairing_token(&remote);
    let _connection = subject.use_nvme_keys();
    let keys = [first_key, subject.use_master_keys(first_key)];
    let second = subject.use_join_token(&second_dir);
    subject.get_every_route();

    let Subject { node, dir, mut audit, unexpected, .. } = subject;
    for node in [second, remote, node] {
        audit.output("the events", run(&node, "events --output json"));
        audit.output("the metrics", node.metrics());
        let log = node.log();
        assert!(log.contains(" DEBUG ") || log.contains(" TRACE "), "{log}");
        assert_eq!(metric(&node, "ashlar_log_dropped_lines_total"), 0);
        audit.output("the log", log);
        node.crash();
    }
    for dir in [&dir, &remote_dir, &second_dir] {
        audit.output("the control state", fs::read(dir.data().join(FILE_NAME)).unwrap());
    }
    // No client ever sees these secrets.
    let (ring, db) = (KeyRing::default(), Name::parse("db").unwrap());
    ring.set(Ok(Vec::from(keys.map(MasterKey::new))));
    for dir in [&dir, &remote_dir] {
        let state = read_state(&dir.data().join(FILE_NAME)).unwrap();
        audit
            .secret("a CA key", ring.reveal(&state.membership().cluster().unwrap().ca_key).unwrap().expose());
        audit.secret(
            "a data key",
            ring.reveal(state.catalog().groups()[&db].data_key.as_ref().unwrap()).unwrap().expose(),
        );
        audit.secret(
            "the pair secret",
            ring.reveal(&state.mirrors().remotes()[&db].secret).unwrap().0.expose(),
        );
    }
    // With the secret of a segment, a host could write blocks that pass for the engine's metadata.
    let state = read_state(&dir.data().join(FILE_NAME)).unwrap();
    let device = Path::new(&state.local_devices().next().unwrap().path);
    let chunks = chunks_on(device);
    assert!(!chunks.is_empty());
    chunks.iter().for_each(|(_, label)| audit.secret("the secret of a segment", &label.secret.0[..]));
    audit.secret("the secret of a device", &superblock_of(device).secret.0[..]);
    for structure in ["superblock", "slots"] {
        let mut dump = Command::new(binary::path());
        let dump = dump.args(["debug", "dump", "--device"]).arg(device).arg(structure).output().unwrap();
        assert!(dump.status.success(), "{dump:?}");
        audit.output("a dump of the device", dump.stdout);
    }
    let leaks = audit.leaks();
    assert!(
        leaks.is_empty() && unexpected.is_empty(),
        "leaks: {leaks:#?}\nunexpected results: {unexpected:#?}"
    );
}

#[test]
fn the_search_finds_every_encoding() {
    let mut audit = Audit::default();
    let secret = audit.new_secret("the secret");
    let text = DhchapKey::new(None, &secret).unwrap().to_text();
    audit.output("raw", secret);
    audit.output("hexadecimal", hex::encode_upper(secret));
    audit.output("interchange", text.as_str());
    audit.output("debug", format!("{secret:?}"));
    audit.output("text as JSON bytes", json!(text.as_bytes()).to_string());
    for prefix in ["a", "ab", "abc"] {
        audit.output(prefix, BASE64_STANDARD.encode(format!("{prefix}{}", hex::encode(secret))));
    }
    assert_eq!(audit.leaks().len(), audit.outputs.len());
}
