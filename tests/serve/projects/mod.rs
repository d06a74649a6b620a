//! Projects: the confinement of tokens, and quotas.

mod control_shares;
mod copies;
mod quota;
mod routes;
mod shares;
mod templates;
mod temporaries;
mod tenants;
mod walk;

use std::io::{Read, Write};
use std::net::TcpStream;

use ashlar_api::{CreateTokenRequest, Role};

use crate::harness::node::Node;
use crate::protection::mirror::site::Site;

/// The holder of a token of a node.
struct Caller<'a> {
    node: &'a Node,
    token: String,
    file: String,
}

impl<'a> Caller<'a> {
    fn new(site: &'a Site, name: &str, role: Role, project: Option<&str>) -> Self {
        let (file, project) = (site.dir.path(name).display().to_string(), project.map(String::from));
        let request = CreateTokenRequest { name: Some(name.into()), role, project, valid_for_ms: None };
        let token = site.node().client.create_token(&request).unwrap().token.expose();
        std::fs::write(&file, &token).unwrap();
        Self { node: site.node(), token, file }
    }

    /// Sends `METHOD PATH` or `METHOD PATH BODY`, and returns the status and the body of the response.
    fn send(&self, request: &str) -> (u16, String) {
        let mut parts = request.splitn(3, ' ');
        let [method, path, body] = [(); 3].map(|()| parts.next().unwrap_or_default());
        let message = format!(
            "{method} {path} HTTP/1.1\r\nhost: localhost\r\nconnection: close\r\nauthorization: Bearer {}\r\n\
             content-type: application/json\r\ncontent-length: {}\r\n\r\n{body}",
            self.token,
            body.len()
        );
        let (mut stream, mut response) = (TcpStream::connect(&self.node.api).unwrap(), Vec::new());
        stream.write_all(message.as_bytes()).unwrap();
        // The node may reset the connection after its response, if it has not read the body.
        let _ = stream.read_to_end(&mut response);
        let response = String::from_utf8(response).unwrap();
        let (head, body) = response.split_once("\r\n\r\n").unwrap_or_else(|| panic!("{request}: {response}"));
        (head.split(' ').nth(1).unwrap().parse().unwrap(), body.to_owned())
    }

    /// Runs a command line that must exit with `code` and print `text`.
    #[track_caller]
    fn expect(&self, line: &str, code: i32, text: &str) {
        let arguments: Vec<_> = line.split_whitespace().chain(["--token-file", &self.file]).collect();
        let (actual, output) = self.node.cli(&arguments);
        assert!(actual == code && output.contains(text), "{line}: {actual}: {output}");
    }
}
