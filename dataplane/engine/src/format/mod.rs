//! The on-disk structures, with their encoders and decoders. `FORMATS.md` specifies the fields.

pub mod applied;
pub mod batch;
pub mod checkpoint;
mod checkpoint_parts;
pub mod chunk_list;
pub mod compression;
pub mod control;
pub mod delta;
pub mod extent_header;
pub mod lane_record;
pub mod lineage;
pub mod map_entry;
pub mod map_page;
pub(crate) mod merge;
pub mod record;
pub mod relocation_index;
pub mod scan;
pub mod store;
pub mod stripe;
pub mod translation;
pub(crate) mod unit;
pub(crate) mod wire;
