//! Compression of blocks as zstd frames.
//!
//! Frames omit the magic number, content size and checksum, which the stored block format already provides.

use zstd_safe::{CCtx, CParameter, DCtx, DParameter, FrameFormat};

/// For 4 KiB blocks, level 3 gains at most 3 % of capacity and costs 20 to 25 % more CPU.
const LEVEL: i32 = 1;

/// Reusable zstd contexts (170 KB per group). They are created on first use, so that no block needs an
/// allocation.
#[derive(Default)]
pub struct Zstd {
    compressor: Option<CCtx<'static>>,
    decompressor: Option<DCtx<'static>>,
}

impl Zstd {
    /// Compresses `block` into `out` and returns the length in bytes, or `None` if it does not fit.
    pub fn compress(&mut self, block: &[u8], out: &mut [u8]) -> Option<usize> {
        self.compressor.get_or_insert_with(compressor).compress2(out, block).ok()
    }

    /// Decompresses `frame` into `out` and returns the length in bytes, or `None` if it is invalid or does
    /// not fit.
    pub fn decompress(&mut self, frame: &[u8], out: &mut [u8]) -> Option<usize> {
        self.decompressor.get_or_insert_with(decompressor).decompress(out, frame).ok()
    }
}

fn compressor() -> CCtx<'static> {
    let mut compressor = CCtx::create();
    for parameter in [
        CParameter::CompressionLevel(LEVEL),
        CParameter::ContentSizeFlag(false),
        CParameter::ChecksumFlag(false),
        CParameter::DictIdFlag(false),
        CParameter::Format(FrameFormat::Magicless),
    ] {
        compressor.set_parameter(parameter).expect("zstd supports these parameters");
    }
    compressor
}

fn decompressor() -> DCtx<'static> {
    let mut decompressor = DCtx::create();
    decompressor
        .set_parameter(DParameter::Format(FrameFormat::Magicless))
        .expect("zstd supports this format");
    decompressor
}
