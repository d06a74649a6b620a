//! Integration tests of the API server and its client.

mod auth;
mod common;
mod hostile_http;
mod kill;
mod paging;
mod requests;
mod storage;
