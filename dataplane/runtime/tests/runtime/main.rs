//! Integration tests of the runtime. Those that measure or limit a whole process are separate programs.

mod common;
mod conformance;
mod disk;
mod net;
mod reactors;
