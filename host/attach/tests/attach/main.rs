//! Tests that need neither a node nor a kernel initiator. A file stands in for the block device.

use std::collections::BTreeSet;
use std::os::unix::fs::FileExt;
use std::process::Command;

use ashlar_attach::{
    Error, ErrorKind, FileSystem, Host, HostId, LinuxHost, Result, VolumeOptions, object_name,
};
use tempfile::NamedTempFile;

fn device(size_bytes: u64) -> NamedTempFile {
    let file = NamedTempFile::new().unwrap();
    file.as_file().set_len(size_bytes).unwrap();
    file
}

fn ensure(
    device: &NamedTempFile,
    wanted: Option<FileSystem>,
    is_unwritten: Result<bool>,
) -> Result<FileSystem> {
    LinuxHost::new("test".parse().unwrap())
        .ensure_file_system(device.path(), wanted, &|| is_unwritten.clone())
}

fn assert_consistent(device: &NamedTempFile, file_system: FileSystem) {
    let program = if file_system == FileSystem::Ext4 { "/sbin/e2fsck" } else { "/sbin/xfs_repair" };
    let output = Command::new(program).arg("-fn").arg(device.path()).output().unwrap();
    assert!(output.status.success(), "{output:?}");
}

#[test]
fn a_blank_device_of_the_minimum_size_is_formatted_once() {
    for (wanted, other) in [(FileSystem::Ext4, FileSystem::Xfs), (FileSystem::Xfs, FileSystem::Ext4)] {
        let small = device(wanted.min_size_bytes() - 512);
        assert_eq!(ensure(&small, Some(wanted), Ok(true)).unwrap_err().kind(), ErrorKind::OutOfRange);
        let device = device(wanted.min_size_bytes());
        assert_eq!(ensure(&device, Some(wanted), Ok(wanted == FileSystem::Xfs)).unwrap(), wanted);
        assert_consistent(&device, wanted);
        let modified = || device.as_file().metadata().unwrap().modified().unwrap();
        let before = modified();
        assert_eq!(ensure(&device, None, Ok(true)).unwrap(), wanted);
        assert_eq!(ensure(&device, Some(other), Ok(true)).unwrap_err().kind(), ErrorKind::Conflict);
        assert_eq!(modified(), before);
    }
}

#[test]
fn one_byte_anywhere_prevents_formatting() {
    let size = (9 << 20) + 512;
    for (offset, is_unwritten) in
        [(0, true), (70_000, true), (1 << 20, false), (5_000_001, false), (size - 1, false)]
    {
        let device = device(size);
        device.as_file().write_all_at(&[1], offset).unwrap();
        let before = std::fs::read(device.path()).unwrap();
        assert_eq!(ensure(&device, None, Ok(is_unwritten)).unwrap_err().kind(), ErrorKind::Conflict);
        assert!(std::fs::read(device.path()).unwrap() == before);
    }
}

#[test]
fn unknown_contents_prevent_formatting() {
    let outage = Error::new(ErrorKind::Unavailable, "ask", "no answer");
    assert_eq!(ensure(&device(8 << 20), None, Err(outage)).unwrap_err().kind(), ErrorKind::Unavailable);
    // Reads fail once the device has shrunk.
    let device = device(16 << 20);
    let shrink = || Ok(device.as_file().set_len(12 << 20).is_err());
    let result = LinuxHost::new("test".parse().unwrap()).ensure_file_system(device.path(), None, &shrink);
    assert!(result.unwrap_err().to_string().contains("was not formatted"));
}

#[test]
fn an_interrupted_format_is_repeated() {
    let device = device(16 << 20);
    device.as_file().write_all_at(&vec![0xA5; 16 << 20], 0).unwrap();
    device.as_file().write_all_at(&b"Ashlar: formatting in progress.\n".repeat(128), 0).unwrap();
    assert_eq!(ensure(&device, None, Ok(false)).unwrap(), FileSystem::Ext4);
    assert_consistent(&device, FileSystem::Ext4);
    assert!(std::fs::read(device.path()).unwrap().chunks(512).all(|sector| sector != [0xA5; 512]));
}

#[test]
fn options_are_validated() {
    let options = VolumeOptions::parse([("size", "10GiB"), ("ec", "4+2"), ("fs", "xfs")]).unwrap();
    assert_eq!((options.size_bytes, options.file_system), (Some(10 << 30), Some(FileSystem::Xfs)));
    let invalid = "sise=1G size=-1 size= size=99999EiB replicas=0 replicas=5 ec=4 compress=gzip dedup=a/b fs=ntfs \
                   snapshot=db transport=fc encrypt=yes replicas=2,ec=2+1 iops-max=5k bandwidth-max=fast \
                   snapshot-every=1h snapshot-keep=last=1 snapshot-every=1h,snapshot-keep=yearly=1 labels=a \
                   labels=ashlar.io/owner=csi labels=kubernetes.io/namespace=other backup=a/b";
    for text in invalid.split(' ') {
        let parsed = VolumeOptions::parse(text.split(',').map(|pair| pair.split_once('=').unwrap()));
        assert_eq!(parsed.unwrap_err().kind(), ErrorKind::Invalid, "{text}");
    }
}

#[test]
fn distinct_names_map_to_distinct_valid_names() {
    assert_eq!(object_name("stack_Data.1").unwrap(), "stack_Data.1");
    let (mapped, long, longer) = (object_name("a/b").unwrap(), "x".repeat(129), "x".repeat(130));
    let names = ["a/b", "a b", "a-b", "..", "-", "\u{e4}", &mapped, &long, &longer];
    let valid: BTreeSet<_> =
        names.map(|name| ashlar_state::Name::parse(&object_name(name).unwrap()).unwrap()).into();
    assert_eq!(valid.len(), names.len());
    assert!(object_name("").is_err() && object_name(&"x".repeat(2000)).is_err());
}

#[test]
fn a_host_identity_is_stable_and_unique() {
    let dirs = [(); 2].map(|()| tempfile::tempdir().unwrap());
    let [first, again, other] = [0, 0, 1].map(|index| HostId::load(dirs[index].path()).unwrap());
    assert_eq!(first, again);
    assert!(first.nqn() != other.nqn() && first.iqn() != other.iqn());
}
