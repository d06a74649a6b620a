//! Writes the seed corpora. Run `cargo run --example nvme_seeds` in this directory.

use std::fs;
use std::path::Path;

use ashlar_nvme_fuzz::{nvme_controller, nvme_pages, step};

fn save(target: &str, name: &str, bytes: &[u8]) {
    let folder = Path::new(env!("CARGO_MANIFEST_DIR")).join("corpus").join(target);
    fs::create_dir_all(&folder).expect("create the corpus directory");
    fs::write(folder.join(name), bytes).expect("write the seed input");
    match target {
        "nvme_pages" => nvme_pages(bytes),
        _ => nvme_controller(bytes),
    }
}

fn identify(at: u16, bytes: &[(usize, u8)]) -> Vec<u8> {
    let mut content = [0; 64];
    bytes.iter().for_each(|&(index, byte)| content[index] = byte);
    [&[step::IDENTIFY][..], &at.to_le_bytes(), &content].concat()
}

/// Returns a script that initialises a controller with one namespace of 256 blocks of 512 bytes.
fn bring_up() -> Vec<u8> {
    let done = [step::ADMIN_DONE, 0, 0, 0, 0];
    let mut script = vec![step::TIME, 1, step::STATUS, 0, step::STATUS, 1];
    script.extend(identify(512, &[(0, 0x66), (1, 0x44), (4, 1), (8, 0x8D), (13, 1), (24, 1)]));
    script.extend(done);
    script.extend([step::ADMIN_DONE, 15, 0, 15, 0]);
    script.extend([step::ADMIN_DONE, 1, 0, 0, 0]);
    script.extend(done);
    script.extend(identify(0, &[(0, 1)]));
    script.extend(done);
    script.extend(identify(0, &[(1, 1), (33, 9)]));
    script.extend(identify(128, &[(2, 9)]));
    script.extend([done, done, done].concat());
    script
}

fn main() {
    let ready = bring_up();
    let with = |more: &[u8]| [&ready[..], more].concat();
    let submit = [step::SUBMIT, 1, 7, 0, step::SUBMIT, 0, 15, 8, step::SUBMIT, 2, 0, 0];
    let done = [step::IO_DONE, 0, 0];
    save("nvme_controller", "ready", &ready);
    save("nvme_controller", "io", &with(&[&submit[..], &done, &done, &done].concat()));
    save("nvme_controller", "failed", &with(&[&submit[..], &[step::IO_DONE, 2, 0x85]].concat()));
    save("nvme_controller", "retried", &with(&[&submit[..], &[step::IO_DONE, 0x44, 0], &done].concat()));
    save(
        "nvme_controller",
        "timeout",
        &with(&[&submit[..], &[step::TIME, 50, step::TIME, 255, step::TIME, 255]].concat()),
    );
    save("nvme_controller", "removed", &with(&[&submit[..], &[step::STATUS, 255, step::TIME, 255]].concat()));
    save("nvme_controller", "fatal", &with(&[&submit[..], &[step::STATUS, 3, step::TIME, 255]].concat()));
    let garbage = [&[step::IO_ENTRY][..], &[0xFF; 16]].concat();
    save("nvme_controller", "garbage", &with(&[&submit[..], &garbage].concat()));
    let mut controller = vec![0; 1 + 540];
    (controller[1 + 512], controller[1 + 513], controller[1 + 77]) = (0x66, 0x44, 5);
    save("nvme_pages", "controller", &controller);
    let mut namespace = vec![0; 1 + 140];
    (namespace[0], namespace[2], namespace[1 + 130]) = (1, 1, 9);
    save("nvme_pages", "namespace", &namespace);
    (namespace[1 + 26], namespace[1 + 25], namespace[1 + 132], namespace[1 + 134]) = (1, 1, 8, 12);
    save("nvme_pages", "metadata", &namespace);
    save("nvme_pages", "health", &[2, 8, 0x36, 1, 100]);
    save("nvme_pages", "entry", &[&[3][..], &[0xA5; 16]].concat());
}
