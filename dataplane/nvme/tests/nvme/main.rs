//! Tests of the driver against the controller model.

mod namespaces;
mod optional;
mod shutdown;
mod sim;
