//! Tests with complete files: the defaults, the examples, and the error messages for invalid files.
//!
//! Each `tests/errors/NAME.toml` is rejected with exactly the text in `tests/expected/NAME.txt`. To accept a
//! changed wording, run with `UPDATE_EXPECTED=1` and read the difference before committing it.

use std::fs;
use std::path::{Path, PathBuf};

use ashlar_config::{Config, DEFAULTS, LoadError};
use proptest::prelude::*;

fn files(folder: &str, extension: &str) -> Vec<PathBuf> {
    let folder = Path::new(env!("CARGO_MANIFEST_DIR")).join(folder);
    let entries = fs::read_dir(folder).unwrap().map(|entry| entry.unwrap().path());
    let mut files: Vec<_> = entries.filter(|path| path.extension().is_some_and(|e| e == extension)).collect();
    files.sort();
    assert!(!files.is_empty());
    files
}

#[test]
fn invalid_files_produce_the_expected_errors() {
    let update = std::env::var_os("UPDATE_EXPECTED").is_some();
    for path in files("tests/errors", "toml") {
        let name = path.file_name().unwrap().to_str().unwrap();
        let text = fs::read_to_string(&path).unwrap();
        let error = Config::parse(name, &text).expect_err(name);
        let shown = format!("{error}\n");
        let expected_path = path.with_file_name("../expected").join(name).with_extension("txt");
        if update {
            fs::write(&expected_path, &shown).unwrap();
        }
        let expected = fs::read_to_string(&expected_path).unwrap_or_default();
        assert_eq!(shown, expected, "{name}");
    }
}

#[test]
fn examples_are_accepted() {
    for path in files("examples", "toml") {
        if let Err(error) = Config::load(&path) {
            panic!("{error}");
        }
    }
}

#[test]
fn printed_defaults_are_the_defaults() {
    assert_eq!(Config::parse("defaults.toml", DEFAULTS).unwrap(), Config::default());
    assert_eq!(Config::parse("empty.toml", "").unwrap(), Config::default());
}

/// The commented-out keys in the defaults are valid too.
#[test]
fn commented_defaults_are_keys() {
    let uncommented: String = DEFAULTS
        .lines()
        .map(|line| match line.strip_prefix("# ") {
            Some("[[device]]") => "[[device]]",
            Some(rest) if rest.split_once(" = ").is_some_and(|(key, _)| !key.contains(' ')) => rest,
            _ => line,
        })
        .flat_map(|line| [line, "\n"])
        .collect();
    assert_ne!(uncommented, DEFAULTS);
    let config = Config::parse("defaults.toml", &uncommented).unwrap_or_else(|error| panic!("{error}"));
    assert_eq!(config.node.name.as_deref(), Some("rack1-a"));
    assert_eq!(config.devices.len(), 3);
    assert_eq!(config.node.roles.map(|roles| roles.len()), Some(3));
    assert_eq!(config.cluster.listen, "0.0.0.0:7071".parse().ok());
    assert_eq!(config.cluster.advertise, "10.0.0.11:7071".parse().ok());
}

#[test]
fn full_file_is_parsed() {
    let text = r#"
        nvmeof.listen = ["10.0.0.5:4421", "[fd00::5]:4421"]
        nvmeof.discovery = []
        nvmeof.advertise = ["192.0.2.1", "192.0.2.2:9000", "fd00::9"]
        nvmeof.referrals = ["10.0.0.6:8009", "[fd00::6]:4420"]
        nvmeof.limits.max_transfer = "256K"
        node = { name = "a", labels = { rack = "1" } }
        reactors.cores = 4
        api.names = ["rack1.example.com", "store"]
    "#;
    let config = Config::parse("node.toml", text).unwrap_or_else(|error| panic!("{error}"));
    let shown: Vec<String> = config.nvmeof.advertise.iter().map(ToString::to_string).collect();
    assert_eq!(shown, ["192.0.2.1:4421", "192.0.2.2:9000", "[fd00::9]:4421"]);
    let referrals: Vec<String> = config.nvmeof.referrals.iter().map(ToString::to_string).collect();
    assert_eq!(referrals, ["10.0.0.6:8009", "[fd00::6]:4420"]);
    assert_eq!(config.nvmeof.limits.max_transfer.get(), 256 << 10);
    assert_eq!(config.nvmeof.discovery, []);
    assert_eq!(config.node.labels["rack"], "1");
    assert_eq!(config.reactors.cores, ashlar_config::Cores::Count(4));
    assert_eq!(config.api.names, ["rack1.example.com", "store"]);
}

#[test]
fn discovery_defaults_to_the_listen_addresses() {
    let discovery = |listen: &str| {
        let text = format!("nvmeof.listen = [{listen}]");
        let config = Config::parse("node.toml", &text).unwrap_or_else(|error| panic!("{error}"));
        config.nvmeof.discovery.iter().map(ToString::to_string).collect::<Vec<_>>()
    };
    assert_eq!(discovery(r#""10.0.0.5:4420", "10.1.0.5:4420""#), ["10.0.0.5:8009", "10.1.0.5:8009"]);
    assert_eq!(discovery(r#""10.0.0.5:4420", "10.0.0.5:4421""#), ["10.0.0.5:8009"]);
    assert_eq!(discovery(r#""10.0.0.5:8009""#), Vec::<String>::new());
    assert_eq!(discovery(r#""127.0.0.1:0""#), Vec::<String>::new());
}

#[test]
fn a_node_has_no_more_nvme_addresses_than_port_ids() {
    let parse = |count: u16| {
        let list: String = (1..=count).map(|port| format!("\"10.0.0.5:{port}\",")).collect();
        Config::parse("node.toml", &format!("nvmeof.listen = [{list}]")).map_err(|error| error.to_string())
    };
    assert_eq!(parse(63).unwrap().nvmeof.listen.len(), 63);
    let error = parse(64).unwrap_err();
    assert!(error.contains("`nvmeof.listen` must have 63 addresses at most; it has 64"), "{error}");
}

#[test]
fn rdma_addresses_are_specific_and_independent_of_tcp() {
    let parse = |list: &str| {
        let text = format!("nvmeof.listen = [\"127.0.0.1:4420\"]\nnvmeof.rdma_listen = [{list}]");
        Config::parse("node.toml", &text).map_err(|error| error.to_string())
    };
    assert_eq!(parse(r#""127.0.0.1:4420", "[fd00::5]:4420""#).unwrap().nvmeof.rdma_listen.len(), 2);
    let many: String = (1..=63).map(|port| format!("\"10.0.0.5:{port}\",")).collect();
    for (list, cause) in [
        (r#""0.0.0.0:4420""#, "cannot listen on 0.0.0.0:4420"),
        (r#""10.0.0.5:0""#, "cannot listen on 10.0.0.5:0"),
        (r#""10.0.0.5:4420", "10.0.0.5:4420""#, "an address twice"),
        (many.as_str(), "63 addresses at most"),
    ] {
        let error = parse(list).unwrap_err();
        assert!(error.contains(cause), "{error}");
    }
}

#[test]
fn unreadable_and_non_text_files_are_rejected() {
    let folder = tempfile::tempdir().unwrap();
    let path = folder.path().join("node.toml");
    assert!(matches!(Config::load(&path), Err(LoadError::Unreadable(..))));
    assert!(matches!(Config::load(folder.path()), Err(LoadError::Unreadable(..))));

    fs::write(&path, b"[node]\nname = \"\xff\"\n").unwrap();
    let Err(LoadError::Invalid(error)) = Config::load(&path) else { panic!("accepted") };
    assert_eq!((error.diagnostics[0].line, error.diagnostics[0].column), (2, 9));

    fs::write(&path, vec![b'#'; 2 << 20]).unwrap();
    let Err(LoadError::Invalid(error)) = Config::load(&path) else { panic!("accepted") };
    assert!(error.to_string().contains("is it the right file?"), "{error}");
}

#[test]
fn dotted_keys_in_nested_inline_tables_do_not_overflow_the_stack() {
    let level = format!("{{{}a=", "a.".repeat(70));
    let error =
        Config::parse("deep.toml", &format!("a={}1{}", level.repeat(70), "}".repeat(70))).unwrap_err();
    assert!(error.to_string().contains("nested more than 100 levels deep"), "{error}");
}

/// Text that is nearly a configuration, to get past the parser.
fn near_toml() -> impl Strategy<Value = String> {
    let line = prop_oneof![
        Just("[node]".to_owned()),
        Just("[nvmeof.limits]".to_owned()),
        Just("[iscsi.limits]".to_owned()),
        Just("[[nvmeof]]".to_owned()),
        Just("[[device]]".to_owned()),
        "(path|file|size|pci|backend|device|name|cores|spin|buffers|map_cache|dedup_index|rate|warn_below|listen|advertise|referrals|limits|labels|level|max_transfer) = (\\[\\]|\\{\\}|[0-9]{1,24}|\"[^\"\\\\\n]{0,12}\"|1979-05-27|true|[0-9].[0-9])",
        "(nvmeof|iscsi|node|log|api)\\.(listen|name|level|limits\\.io_queues) = .{0,12}",
        ".{0,20}",
    ];
    proptest::collection::vec(line, 0..8).prop_map(|lines| lines.join("\n"))
}

proptest! {
    #[test]
    fn parsing_never_panics(text in "(?s).{0,200}") {
        let _ = Config::parse("f", &text).map_err(|error| error.to_string());
    }

    #[test]
    fn near_valid_files_report_errors_within_the_file(text in near_toml()) {
        if let Err(error) = Config::parse("f", &text) {
            let lines = text.lines().count().max(1);
            prop_assert!(error.diagnostics.iter().all(|d| (1..=lines + 1).contains(&d.line)), "{error}");
        }
    }
}
