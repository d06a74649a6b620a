//! On the data path between socket and device, host data must be copied through `ashlar_env::memcpy`, which
//! counts the bytes. Any other copy there must state why it need not be counted.

use crate::Violation;
use crate::scan::{is_allowed, line_of, scan, without_tests, words};

/// Path prefixes of the files on the data path.
pub const DATA_PATH: [&str; 33] = [
    "dataplane/chunk-service/src/connection.rs",
    "dataplane/chunk-service/src/intake.rs",
    "dataplane/engine/src/lane/fetch/mod.rs",
    "dataplane/engine/src/lane/fetch/fast_path.rs",
    "dataplane/engine/src/lane/handle/volume_disk.rs",
    "dataplane/engine/src/lane/compression/mod.rs",
    "dataplane/engine/src/lane/io/read.rs",
    "dataplane/engine/src/lane/io/write.rs",
    "dataplane/engine/src/log/assemble.rs",
    "dataplane/engine/src/log/send.rs",
    "dataplane/engine/src/log/writer.rs",
    "dataplane/env/src/buf.rs",
    "dataplane/env/src/memcpy.rs",
    "dataplane/forwarding/src/gateway.rs",
    "dataplane/forwarding/src/owner.rs",
    "dataplane/peer/src/calls.rs",
    "dataplane/peer/src/connection.rs",
    "dataplane/peer/src/frame.rs",
    "dataplane/peer/src/link.rs",
    "dataplane/peer/src/session.rs",
    "dataplane/runtime/src/disk/",
    "dataplane/runtime/src/net/",
    "dataplane/runtime/src/uring.rs",
    "dataplane/runtime/src/disk/op.rs",
    "dataplane/volume/src/block",
    "dataplane/volume/src/remote",
    "dataplane/volume/src/striped/",
    "target-common/src/",
    "target-iscsi/src/server/",
    "target-iscsi/src/session/receive.rs",
    "target-iscsi/src/session/data_out_buffer.rs",
    "target-nvmeof/src/server/",
    "target-nvmeof/src/transport/",
];

/// Functions that copy bytes. Iterators can also copy, but are not used for a buffer by accident.
const WORDS: [&str; 6] = [
    "clone_from_slice",
    "copy_from_slice",
    "copy_nonoverlapping",
    "copy_within",
    "extend_from_slice",
    "to_vec",
];

pub fn is_covered(path: &str) -> bool {
    let is_test = path.ends_with("/tests.rs") || path.contains("/tests/");
    DATA_PATH.iter().any(|prefix| path.starts_with(prefix)) && !is_test
}

pub fn check(path: &str, text: &str) -> Vec<Violation> {
    let scanned = scan(text);
    let code = without_tests(&scanned.code);
    let found = WORDS.iter().flat_map(|word| words(&code, word).map(|at| (line_of(text, at), *word)));
    found
        .filter(|(line, word)| !is_allowed(&scanned.comments, *line, word))
        .map(|(line, word)| {
            Violation::new(
                path,
                line,
                format!("`{word}` copies data without counting it (env/src/memcpy.rs)"),
            )
        })
        .collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn copies_are_reported_unless_justified() {
        let lines = |text| check("a.rs", text).iter().map(|found| found.line).collect::<Vec<_>>();
        assert_eq!(lines("a;\nto.copy_from_slice(from);\nlet b = from.to_vec();"), [2, 3]);
        let justified =
            "// architecture: allows copy_from_slice, because it is a header\nto.copy_from_slice(from);";
        assert_eq!(lines(justified), [0; 0]);
        assert_eq!(lines("memcpy::copy(path, to, from);\n#[cfg(test)]\nmod tests { a.to_vec() }"), [0; 0]);
        assert!(is_covered("target-nvmeof/src/transport/send.rs"));
        assert!(!is_covered("target-nvmeof/src/transport/tests.rs") && !is_covered("src/main.rs"));
    }
}
