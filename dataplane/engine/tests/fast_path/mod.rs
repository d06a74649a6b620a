//! The cost of reads and writes, measured on a reactor whose operations never wait.

mod allocations;
mod sync_reads;
