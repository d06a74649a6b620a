//! Image formats, and the checks that an untrusted image must pass before `qemu-img` opens it.

use std::path::Path;

use ashlar_client::{ClientError, Reply};
use ashlar_state::ApiErrorKind;

use crate::error::error;

/// The first bytes of an image, padded with zeros.
pub(crate) type Header = [u8; 512];

const QCOW2_MAGIC: &[u8] = b"QFI\xFB";
const VMDK_MAGIC: &[u8] = b"KDMV";
const VHDX_MAGIC: &[u8] = b"vhdxfile";

/// The format of a disk image.
#[derive(Clone, Copy, Debug, PartialEq, Eq, serde::Serialize)]
#[serde(rename_all = "lowercase")]
pub enum Format {
    /// The bytes of the disk.
    Raw,
    /// QEMU's format.
    Qcow2,
    /// VMware's format, in a single sparse file.
    Vmdk,
    /// Hyper-V's format.
    Vhdx,
}

impl Format {
    /// All formats.
    pub const ALL: [Self; 4] = [Self::Raw, Self::Qcow2, Self::Vmdk, Self::Vhdx];

    /// Returns the format's name in `qemu-img`, which is also its file extension.
    pub fn as_str(self) -> &'static str {
        match self {
            Self::Raw => "raw",
            Self::Qcow2 => "qcow2",
            Self::Vmdk => "vmdk",
            Self::Vhdx => "vhdx",
        }
    }

    /// Returns the format with this name, ignoring case.
    pub fn from_name(name: &str) -> Option<Self> {
        Self::ALL.into_iter().find(|format| format.as_str().eq_ignore_ascii_case(name))
    }

    /// Returns the format that the extension of `path` names, or else raw.
    pub(crate) fn of_path(path: &Path) -> Self {
        path.extension().and_then(|extension| Self::from_name(extension.to_str()?)).unwrap_or(Self::Raw)
    }

    /// Returns the format of an image to import. Fails if opening the image would open another file.
    ///
    /// The contents never select the format, because a guest can write any header to its raw disk.
    pub(crate) fn of_image(requested: Option<Self>, path: &Path, header: &Header) -> Reply<Self> {
        let format = requested.unwrap_or_else(|| Self::of_path(path));
        match format {
            Self::Raw if requested.is_none() => check_looks_raw(header)?,
            Self::Qcow2 => check_qcow2(header)?,
            Self::Vmdk => check_vmdk(header)?,
            // QEMU does not open the parent of a differencing VHDX image; it refuses the image.
            Self::Raw | Self::Vhdx => {}
        }
        Ok(format)
    }
}

fn check_looks_raw(header: &Header) -> Reply<()> {
    let starts_with = |magics: &[&[u8]]| magics.iter().any(|magic| header.starts_with(magic));
    let (appearance, remedy) = if starts_with(&[QCOW2_MAGIC]) {
        ("a qcow2 image", "specify --format qcow2")
    } else if starts_with(&[VMDK_MAGIC, b"COWD", b"# Disk DescriptorFile"]) {
        ("a VMDK image", "specify --format vmdk")
    } else if starts_with(&[VHDX_MAGIC]) {
        ("a VHDX image", "specify --format vhdx")
    } else if starts_with(&[b"conectix", b"QED\0"]) || header[64..].starts_with(b"\x7F\x10\xDA\xBE") {
        ("a VHD, QED or VDI image", "convert it with `qemu-img convert -O raw`")
    } else if starts_with(&[b"\x1F\x8B\x08", b"\xFD7zXZ\0", b"\x28\xB5\x2F\xFD", b"BZh", b"PK\x03\x04"])
        || header[257..].starts_with(b"ustar")
    {
        ("an archive or a compressed file", "extract it")
    } else {
        return Ok(());
    };
    let hint = format!("{remedy}, or specify --format raw to import it byte for byte");
    Err(error(ApiErrorKind::Invalid, format!("it looks like {appearance}, not a raw image"), &hint))
}

fn check_qcow2(header: &Header) -> Reply<()> {
    /// The incompatible feature bit for an external data file.
    const EXTERNAL_DATA: u8 = 1 << 2;
    let version = &header[4..8];
    let backing_offset = &header[8..16];
    let encryption = &header[32..36];
    let features = header[79];
    if !header.starts_with(QCOW2_MAGIC) {
        Err(error(ApiErrorKind::Invalid, "it is not a qcow2 image", "specify its format with --format"))
    } else if backing_offset != [0; 8] {
        Err(not_self_contained("a backing file"))
    } else if version != 2u32.to_be_bytes() && features & EXTERNAL_DATA != 0 {
        Err(not_self_contained("an external data file"))
    } else if encryption != [0; 4] {
        Err(error(ApiErrorKind::Invalid, "it is encrypted", "decrypt it with `qemu-img convert`"))
    } else {
        Ok(())
    }
}

fn check_vmdk(header: &Header) -> Reply<()> {
    // A sparse file without a capacity is only a wrapper for a descriptor, whose extents can be any files.
    let capacity = &header[12..20];
    if header.starts_with(VMDK_MAGIC) && capacity != [0; 8] {
        return Ok(());
    }
    Err(error(
        ApiErrorKind::Invalid,
        "it is not a single-file VMDK image (monolithicSparse or streamOptimized)",
        "import a -flat.vmdk file with --format raw; merge other extents with `qemu-img convert` if you trust the image",
    ))
}

/// Builds the error for an image that refers to `other`.
pub(crate) fn not_self_contained(other: &str) -> ClientError {
    error(
        ApiErrorKind::Invalid,
        format!("it has {other}, which could be any file of this machine"),
        "if you trust the image, merge it into one file with `qemu-img convert`",
    )
}
