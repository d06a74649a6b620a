//! Fixtures shared by the tests: a node process, test hosts and small file systems.

pub mod binary;
pub mod bucket;
#[allow(dead_code, reason = "shared with tests that use more of it")]
#[path = "../../../target-iscsi/tests/common/bytes.rs"]
mod bytes;
pub mod copy_tokens;
pub mod image;
pub mod initiator;
pub mod node;
pub mod random;
pub mod remedy;
#[allow(dead_code, reason = "shared with tests that use more of it")]
#[path = "../../../target-iscsi/tests/common/requests.rs"]
mod requests;
pub mod scratch_fs;
pub mod slots;
