//! Tests of search and paging in lists.

use serde_json::{Value, json};

use crate::common::Server;

/// Returns the total count of a list, and the names in its page.
fn page(server: &Server, list: &str, query: &str) -> (usize, Vec<String>) {
    let response = server.json("GET", &format!("/v1/{list}?{query}"), "");
    let (head, body) = response.split_once("\r\n\r\n").unwrap();
    let total = head.lines().find_map(|line| line.strip_prefix("x-total-count: ")).expect(&response);
    let body: Value = serde_json::from_str(body).unwrap();
    let name = |item: &Value| item["name"].as_str().unwrap().to_owned();
    (total.parse().unwrap(), body[list].as_array().unwrap().iter().map(name).collect())
}

#[test]
fn lists_are_searched_and_paged() {
    let server = Server::start();
    let create = |list: &str, body: Value| {
        let response = server.json("POST", &format!("/v1/{list}"), &body.to_string());
        assert!(response.starts_with("HTTP/1.1 201"), "{response}");
    };
    create("devices", json!({ "path": "/dev/nvme1n1", "size_bytes": 1_u64 << 40 }));
    for name in ["a-db", "b-web", "c-DB", "d-db"] {
        create(
            "volumes",
            json!({ "name": name, "size_bytes": 1 << 20, "backing": ashlar_api::Backing::Log { thick: false } }),
        );
        create("targets", json!({ "name": name }));
        create("hosts", json!({ "name": name, "nqn": format!("nqn.2014-08.org.example:{name}") }));
        for snapshot in ["one", "two"] {
            create("snapshots", json!({ "name": format!("{name}@{snapshot}") }));
        }
    }
    for list in ["volumes", "groups", "targets", "hosts"] {
        assert_eq!(page(&server, list, "").1.len(), 4, "{list}");
        assert_eq!(page(&server, list, "search=Db&offset=1&limit=1"), (3, vec!["c-DB".into()]), "{list}");
        assert_eq!(page(&server, list, &format!("offset={}&limit=500", usize::MAX)), (4, vec![]), "{list}");
        for query in
            ["limit=0", "limit=501", "offset=-1", "serach=db", &format!("search={}", "x".repeat(257))]
        {
            let response = server.json("GET", &format!("/v1/{list}?{query}"), "");
            assert!(response.starts_with("HTTP/1.1 400"), "{response}");
        }
    }
    let across_groups = vec!["a-db@two".into(), "c-DB@one".into()];
    assert_eq!(page(&server, "snapshots", "search=db&offset=1&limit=2"), (6, across_groups));
    assert_eq!(page(&server, "snapshots", "group=b-web&search=two"), (1, vec!["b-web@two".into()]));
    assert_eq!(
        page(&server, "snapshots", "volume=a-db&newest_first=true&limit=1"),
        (2, vec!["a-db@two".into()])
    );
    assert_eq!(page(&server, "volumes", "group=b-web"), (1, vec!["b-web".into()]));
    assert_eq!(page(&server, "groups", "names=d-db,none,a"), (1, vec!["d-db".into()]));
}
