//! Data directories and devices of development builds are refused with advice, and are not changed.

use std::fs;
use std::os::unix::fs::FileExt;
use std::path::Path;
use std::process::Command;

use ashlar_codec::crc32c;
use ashlar_control::store::FILE_NAME;
use ashlar_engine::format::store::{DeviceSecret, Geometry, Superblock};
use ashlar_state::DEVICE_BYTES_MIN;
use uuid::Uuid;

use super::identity::assert_rejected;
use crate::harness::binary;
use crate::harness::node::NodeDir;

const ADVICE: &str = "ashlar backup create";

/// Runs an `ashlar debug` command that must fail without reporting corruption. Returns its output.
fn refused_debug(arguments: &[&str]) -> String {
    let output = Command::new(binary::path()).arg("debug").args(arguments).output().unwrap();
    let text = String::from_utf8([output.stdout, output.stderr].concat()).unwrap();
    assert!(output.status.code() == Some(1) && !text.contains("corrupt"), "{text}");
    text
}

#[test]
fn an_older_data_directory_is_refused_unchanged() {
    for layout in ["1", "3"] {
        let dir = NodeDir::new();
        fs::create_dir(dir.data()).unwrap();
        let file = dir.data().join(FILE_NAME);
        let database = redb::Database::create(&file).unwrap();
        let transaction = database.begin_write().unwrap();
        let meta = redb::TableDefinition::<&str, &[u8]>::new("meta");
        transaction.open_table(meta).unwrap().insert("format", layout.as_bytes()).unwrap();
        transaction.commit().unwrap();
        drop(database);
        let before = fs::read(&file).unwrap();
        let error = dir.expect_startup_error(1);
        assert!(error.contains(&format!("layout version {layout}")), "{error}");
        assert!(error.contains(ADVICE) && !error.contains("corrupt"), "{error}");
        let error = refused_debug(&["check", "--data", dir.data().to_str().unwrap()]);
        assert!(error.contains(ADVICE) && error.contains(file.to_str().unwrap()), "{error}");
        assert_eq!(error.matches(FILE_NAME).count(), 1, "{error}");
        assert!(fs::read(&file).unwrap() == before, "the file was modified");
    }
}

/// Returns the CRC of each MiB of a device, which is too large to compare in memory.
fn checksums(device: &Path) -> Vec<u32> {
    let (file, mut bytes) = (fs::File::open(device).unwrap(), vec![0; 1 << 20]);
    let offsets = (0..file.metadata().unwrap().len()).step_by(bytes.len());
    offsets
        .map(|offset| {
            file.read_exact_at(&mut bytes, offset).unwrap();
            crc32c(&bytes)
        })
        .collect()
}

#[test]
fn an_older_device_is_refused_unchanged() {
    let geometry = Geometry::plan(DEVICE_BYTES_MIN, 1 << 20, 4096, 16, 0).unwrap();
    let mut superblock = Superblock {
        device: Uuid::max(),
        secret: DeviceSecret([0; 16]),
        cluster: Uuid::nil(),
        compatible: 0,
        geometry,
    }
    .encode();
    // The last version of development builds has the same fields.
    superblock[12] = 10;
    let crc = crc32c(&[&superblock[..8], &superblock[12..]].concat());
    superblock[8..12].copy_from_slice(&crc.to_le_bytes());
    let dir = NodeDir::new();
    let device = dir.image("device", DEVICE_BYTES_MIN);
    for offset in [0, Geometry::second_superblock(DEVICE_BYTES_MIN).unwrap()] {
        fs::File::options().write(true).open(&device).unwrap().write_all_at(&superblock, offset).unwrap();
    }
    let before = checksums(&device);
    let (node, path) = (dir.start(), device.to_str().unwrap());
    let (code, output) = node.cli(&["device", "add", path]);
    assert!(code != 0 && output.contains(ADVICE) && output.contains("--force"), "{output}");
    assert_eq!(output.to_lowercase().matches("nothing was changed").count(), 1, "{output}");
    assert_rejected(&node, &["volume", "create", "v", "--image", path], "pool device");
    node.stop();
    let output = refused_debug(&["check", "--device", path]);
    assert!(output.contains(ADVICE) && output.contains("1 device not checked"), "{output}");
    for structure in ["superblock", "slots"] {
        let output = refused_debug(&["dump", "--device", path, structure]);
        assert!(output.contains("the build that wrote it"), "{output}");
    }
    assert!(checksums(&device) == before, "the device was modified");
}
