//! Walks every operation of the OpenAPI document with a confined token.

use std::collections::{BTreeMap, BTreeSet};

use ashlar_api::{CheckRequest, MirrorState, Role};
use ashlar_load::client::HostOptions;
use serde_json::Value;

use super::Caller;
use super::routes::{FAILING, OPEN, OWN, PLAIN_PATHS, PLAIN_TEXTS, REFUSED, SIGNED};
use crate::harness::node::Host;
use crate::protection::mirror::site::Site;

/// The prefixes of the objects of `acme`, of another project, and of none.
const OWNERS: [&str; 3] = ["acme.", "rival.secret-", "secret-"];

/// The NQN of a foreign host that is connected to a target of `acme`.
const VISITOR_NQN: &str = "nqn.2014-08.org.example:secret-visitor";

/// Gives each of [`OWNERS`] the same objects, and returns the numbers of their checks.
fn populate(site: &Site, remote: &Site) -> [u64; 3] {
    site.run("project create acme --quota 16GiB");
    site.run("project create rival");
    site.run("remote set b --projects acme,rival");
    let location = site.dir.path("secret-backups");
    std::fs::create_dir(&location).unwrap();
    site.run(&format!("backup repository add r file://{}", location.display()));
    let (client, rival) =
        (&site.node().client, Caller::new(site, "secret-token", Role::Operator, Some("rival")));
    rival.expect("target create rival.secret-event", 0, "");
    for (number, owner) in OWNERS.into_iter().enumerate() {
        for line in [
            "volume create $db --size 1MiB --dedup $pool --label app=db",
            "snapshot create $db@s",
            "schedule set $db --keep-weekly 1",
            "backup create $db@s --repository r",
            "mirror enable $db --to b --interval 1h",
            "target create $t",
            "target attach $t $db",
            &format!(
                "host add $h --nqn nqn.2014-08.org.example:{number} --iqn iqn.2014-08.org.example:{number}"
            ),
            "target allow $t $h",
        ] {
            site.run(&line.replace('$', owner));
        }
        remote.run(&format!("volume create {owner}replica --size 1MiB"));
        remote.run(&format!("mirror enable {owner}replica --to a --interval 1h"));
    }
    for line in [
        "volume clone secret-db@s acme.heir --dedup secret-pool",
        "volume clone acme.db@s rival.secret-heir",
        "target attach secret-t acme.db",
        "target attach rival.secret-t acme.heir",
        "target allow secret-t acme.h",
        "host add acme.guest --nqn nqn.2014-08.org.example:guest",
        "target allow secret-t acme.guest",
        &format!("host add secret-visitor --nqn {VISITOR_NQN}"),
        "target allow acme.t secret-visitor",
    ] {
        site.run(line);
    }
    let checks = OWNERS.map(|owner| {
        let check = client.start_check(&CheckRequest { group: Some(format!("{owner}db")) }).unwrap().id;
        site.node().wait_until("the check has ended", || client.operation(check).unwrap().ended_ms.is_some());
        check
    });
    site.node().wait_until("the replicas and the block stores are complete", || {
        OWNERS.iter().all(|owner| client.mirror(&format!("{owner}replica")).unwrap().state == MirrorState::Ok)
            && client.status().unwrap().dedup_domains.iter().all(|domain| domain.store.is_some())
    });
    checks
}

/// Returns the operations of the document, as `METHOD ROUTE`.
fn operations(document: &Value) -> BTreeMap<String, &Value> {
    let items = document["paths"].as_object().unwrap().iter().flat_map(|(route, item)| {
        let methods = item.as_object().unwrap().iter();
        methods.map(move |(method, operation)| (format!("{} {route}", method.to_uppercase()), operation))
    });
    items.collect()
}

/// Returns the method and the segments of the path.
fn segments(request: &str) -> Vec<&str> {
    let mut words = request.split([' ', '?']);
    let method = words.next().unwrap();
    [method].into_iter().chain(words.next().unwrap().split('/')).collect()
}

fn is_request_of(operation: &str, request: &str) -> bool {
    let (route, path) = (segments(operation), segments(request));
    route.len() == path.len()
        && route.iter().zip(&path).all(|(one, other)| one == other || one.starts_with('{'))
}

/// Returns the keys of the texts and of the lists of texts in `schema`, at any depth.
fn text_keys(document: &Value, schema: &Value) -> Vec<String> {
    if let Some(reference) = schema["$ref"].as_str() {
        return text_keys(document, document.pointer(&reference[1..]).unwrap());
    }
    let variants = ["oneOf", "anyOf", "allOf"].into_iter().filter_map(|key| schema[key].as_array()).flatten();
    let mut keys: Vec<_> =
        variants.chain(schema.get("items")).flat_map(|it| text_keys(document, it)).collect();
    for (key, property) in schema["properties"].as_object().into_iter().flatten() {
        keys.extend(is_text(property).then(|| key.clone()));
        // Confined tokens may choose only the variant that has no path.
        if key != "backing" {
            keys.extend(text_keys(document, property));
        }
    }
    keys
}

fn is_text(schema: &Value) -> bool {
    schema["type"].to_string().contains("string") || schema.get("items").is_some_and(is_text)
}

/// Asserts that the tables have every operation, and every place in it that can hold a name.
fn assert_complete(document: &Value) {
    let (operations, mut gaps) = (operations(document), Vec::new());
    let unknown = OPEN.iter().chain(REFUSED).filter(|name| !operations.contains_key(**name));
    gaps.extend(unknown.map(|name| format!("{name} does not exist")));
    for (name, operation) in &operations {
        let requests: Vec<_> =
            OWN.iter().map(|it| it.0).filter(|request| is_request_of(name, request)).collect();
        if OPEN.iter().chain(REFUSED).any(|it| it == name) != requests.is_empty() {
            gaps.push(format!("{name} must be in exactly one table"));
        }
        let route = segments(name);
        for request in &requests {
            for (index, segment) in segments(request).into_iter().enumerate().skip(1) {
                let is_name = route[index].starts_with('{') && !PLAIN_PATHS.contains(&route[index - 1]);
                if is_name && !segment.starts_with(['$', '#', '~']) {
                    gaps.push(format!("{request} does not vary {}", route[index]));
                }
            }
        }
        let parameters = operation["parameters"].as_array().into_iter().flatten();
        let query = parameters.filter(|it| it["in"] == "query" && is_text(&it["schema"]));
        let mut keys =
            text_keys(document, &operation["requestBody"]["content"]["application/json"]["schema"]);
        keys.extend(query.map(|it| it["name"].as_str().unwrap().to_owned()));
        let tried = || {
            requests.iter().copied().chain(FAILING.iter().map(|it| it.0).filter(|it| is_request_of(name, it)))
        };
        for key in keys.into_iter().filter(|_| !requests.is_empty()) {
            let places = [format!("\"{key}\":\"$"), format!("\"{key}\":[\"$"), format!("{key}=$")];
            let is_varied = tried().any(|request| places.iter().any(|place| request.contains(place)));
            if !is_varied && !PLAIN_TEXTS.iter().any(|it| *it == key || *it == format!("{name} {key}")) {
                gaps.push(format!("no request of {name} varies {key}"));
            }
        }
    }
    assert!(gaps.is_empty(), "classify these in routes.rs:\n{}", gaps.join("\n"));
}

/// Returns the configuration of all objects, without the snapshots that come and go by themselves.
fn inventory(admin: &Caller<'_>) -> BTreeSet<String> {
    const FIELDS: [&str; 14] = [
        "name",
        "group",
        "size_bytes",
        "attached",
        "limits",
        "labels",
        "dedup",
        "compression",
        "hosts",
        "any_host",
        "tls",
        "chap",
        "retention",
        "role",
    ];
    let mut objects = BTreeSet::new();
    for kind in
        ["volumes", "groups", "snapshots", "schedules", "targets", "hosts", "mirrors", "projects", "tokens"]
    {
        let list: Value = serde_json::from_str(&admin.send(&format!("GET /v1/{kind}")).1).unwrap();
        let is_automatic = |it: &&Value| {
            it["name"].as_str().and_then(|it| it.split_once('@')).is_some_and(|it| it.1.len() > 1)
        };
        let stable = list[kind].as_array().unwrap().iter().filter(|it| !is_automatic(it));
        objects.extend(
            stable.map(|object| format!("{kind} {:?}", FIELDS.map(|field| object[field].to_string()))),
        );
    }
    objects
}

#[test]
fn a_confined_token_reaches_only_its_project_by_every_route() {
    let (site, remote) = Site::pair();
    let document = site.node().client.openapi().unwrap();
    assert_complete(&document);
    let checks = populate(&site, &remote).map(|number| number.to_string());
    let _visitor =
        Host::connect(&HostOptions { hostnqn: VISITOR_NQN.into(), ..site.node().host("acme.t") }).unwrap();
    let admin = Caller::new(&site, "secret-admin", Role::Admin, None);
    let tenant = Caller::new(&site, "tenant", Role::Operator, Some("acme"));
    let viewer = Caller::new(&site, "viewer", Role::Viewer, Some("acme"));
    let own = |request: &str| request.replace('$', OWNERS[0]).replace('#', &checks[0]).replace('~', "acme");
    let (before, mut failures) = (inventory(&admin), Vec::new());
    // A response may repeat the names of its request, and must have no other foreign one.
    let mut expect = |caller: &Caller<'_>, request: &str, statuses: &[u16], text: &str| {
        let (status, body) = caller.send(request);
        let remainder = body.replace("acme.secret-", "");
        let leaks = !text.is_empty() && ["secret-", "rival"].iter().any(|marker| remainder.contains(marker));
        if !statuses.contains(&status) || !body.contains(text) || leaks {
            failures.push(format!("{request}: {status} {body}"));
        }
        body
    };

    for operation in REFUSED {
        let path = segments(operation)
            .into_iter()
            .skip(1)
            .map(|it| if it.starts_with('{') { "acme.db" } else { it });
        let request = format!("{} {} {{}}", segments(operation)[0], Vec::from_iter(path).join("/"));
        expect(&tenant, &request, &[403], "confined to project acme may not make this request");
    }
    for (request, status, text) in FAILING {
        expect(&tenant, &own(request), &[*status], text);
    }
    let mut differences = Vec::new();
    for (request, _) in OWN {
        if !request.starts_with("GET") && *request != SIGNED {
            expect(&viewer, &own(request), &[403], "has the role viewer");
        }
        for (at, place) in request.match_indices(['$', '#', '~']) {
            // Each pair has an existing value and one that does not exist.
            let (status, pairs) = match place {
                "$" => (403, vec![["rival.secret-", "rival.absent-"], ["secret-", "absent-"]]),
                "#" => (404, vec![[&*checks[1], "99999"], [&*checks[2], "99999"]]),
                _ => (403, vec![["rival", "absent"]]),
            };
            for pair in pairs {
                let [existing, absent] = pair.map(|value| {
                    let request = own(&format!("{}{value}{}", &request[..at], &request[at + 1..]));
                    let body = expect(&tenant, &request, &[status], "");
                    if place == "#" {
                        body.replace(&format!("/{value}\""), "\"")
                    } else {
                        body.replace(value, "")
                    }
                });
                if existing != absent || !existing.contains("project acme") {
                    differences.push(format!("{request} with {pair:?}: {existing} {absent}"));
                }
            }
        }
    }
    let (after, events) = (inventory(&admin), viewer.send("GET /v1/events").1);

    for (request, text) in OWN {
        if *request == SIGNED {
            for caller in [&tenant, &viewer] {
                expect(caller, &own(request), &[403], text);
            }
            continue;
        }
        expect(&tenant, &own(request), &[200, 201, 202, 204], text);
        if request.starts_with("GET") {
            expect(&viewer, &own(request), &[200], text);
        }
    }
    assert!(
        failures.is_empty() && differences.is_empty(),
        "{}\n{}",
        failures.join("\n"),
        differences.join("\n")
    );
    assert_eq!(Vec::from_iter(before.symmetric_difference(&after)), [""; 0]);
    assert!(events.starts_with(r#"{"events":[]"#), "a refused request was applied: {events}");
}
