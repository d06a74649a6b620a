//! The cost of the reservation checker's search.

use ashlar_sim::check::Value;
use ashlar_sim::check::reservation::{Call, Operation, Outcome, check};

/// A search through all subsets of these writes would not end.
#[test]
fn a_history_with_many_unanswered_writes_is_decided() {
    let read = Operation { host: 1, call: Call::Read, outcome: None, began: 0, ended: u64::MAX };
    let mut history: Vec<_> =
        (1..=100).map(|value| Operation { call: Call::Write(Value(value)), ..read }).collect();
    for (began, value, expected) in [(1, 7, Ok(())), (3, 5, Ok(())), (5, 7, Err(102))] {
        let outcome = Some(Outcome::Value(Value(value)));
        history.push(Operation { outcome, began, ended: began + 1, ..read });
        assert_eq!(check(&history), expected);
    }
}
