//! Every remedy of every finding has a test that follows it.
//!
//! Such a test calls `await_remedy` with the finding's definition and the remedy's number. The result of that call must be
//! followed, or else the compiler or the test fails.

use std::collections::BTreeSet;

use ashlar_api::Definition;

use crate::Violation;
use crate::scan::{scan, words};

const CATALOGUE: &str = "cluster/api/src/findings/codes";

/// Returns the code and the number of each remedy that `source` follows.
pub fn followed(source: &str) -> Vec<(String, usize)> {
    let code = scan(source).code;
    let calls = words(&code, "await_remedy").filter_map(|at| {
        let statement = code[at..].split([';', '{']).next()?;
        let (path, rest) = statement.split_once("codes::")?.1.split_once(',')?;
        let number = rest.split([',', ')']).next()?.trim().parse().ok()?;
        Some((path.rsplit("::").next()?.to_lowercase(), number))
    });
    calls.collect()
}

pub fn check<'a>(
    definitions: impl Iterator<Item = &'a Definition>,
    followed: &[(String, usize)],
) -> Vec<Violation> {
    let mut violations = Vec::new();
    let mut seen = BTreeSet::new();
    for Definition { code, remedies, .. } in definitions {
        if !seen.insert(code) {
            violations.push(Violation::new(CATALOGUE, 0, format!("{code} is defined twice")));
        }
        for number in (1..=remedies.len()).filter(|number| !followed.contains(&((*code).into(), *number))) {
            violations.push(Violation::new(
                CATALOGUE,
                0,
                format!("no test follows remedy {number} of {code}"),
            ));
        }
    }
    violations
}

#[test]
fn only_a_call_with_the_same_code_and_number_counts() {
    let violations =
        |source| check([&ashlar_api::codes::hardware::DISK_WEARING_OUT].into_iter(), &followed(source)).len();
    assert_eq!(violations("bed.await_remedy(&a(), &codes::hardware::DISK_WEARING_OUT, 1).await;"), 0);
    assert_eq!(violations("node.await_remedy(&codes::hardware::DISK_WEARING_OUT, 2);"), 1);
    assert_eq!(violations("node.await_remedy(&codes::hardware::OTHER, 1);"), 1);
    assert_eq!(violations("// node.await_remedy(&codes::hardware::DISK_WEARING_OUT, 1);"), 1);
}
