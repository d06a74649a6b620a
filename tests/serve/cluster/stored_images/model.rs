//! What the volumes, snapshots and backups of an image must hold. It follows from the image's script alone.

use std::collections::BTreeMap;

/// The unit of the script's writes.
pub const PAGE_BYTES: usize = 4096;

/// The contents of volumes, by name.
pub type Contents = BTreeMap<String, Vec<u8>>;

/// A write of `count` pages from page `first` on.
#[derive(Clone, Debug)]
pub struct Write {
    pub volume: String,
    pub first: usize,
    pub count: usize,
    /// Selects the data. The seed 0 stands for zeros.
    pub seed: u16,
}

impl Write {
    /// Parses the words `VOLUME FIRST COUNT SEED`.
    pub fn parse(words: &[&str]) -> Self {
        let [volume, first, count, seed] = words else { panic!("not a write: {words:?}") };
        let (first, count, seed) = (first.parse().unwrap(), count.parse().unwrap(), seed.parse().unwrap());
        Self { volume: (*volume).to_owned(), first, count, seed }
    }

    /// Returns the data. Each page repeats a stamp with the seed and its own number, which compresses well. Stored images
    /// contain this data, so the function must never change.
    pub fn data(&self) -> Vec<u8> {
        let page = |number| match self.seed {
            0 => vec![0; PAGE_BYTES],
            seed => format!("seed{seed:04}p{number:06}\n").repeat(PAGE_BYTES / 16).into_bytes(),
        };
        (self.first..self.first + self.count).map(page).collect::<Vec<_>>().concat()
    }

    /// Returns the seed of the stamp with which `bytes` begin, if any.
    pub fn seed_at(bytes: &[u8]) -> Option<u16> {
        str::from_utf8(bytes.strip_prefix(b"seed")?.get(..4)?).ok()?.parse().ok()
    }
}

/// Returns the words of each line of `script`, without comments.
pub fn steps(script: &str) -> impl Iterator<Item = Vec<&str>> {
    let lines = script.lines().filter(|line| !line.is_empty() && !line.starts_with('#'));
    lines.map(|line| line.split(' ').collect())
}

#[derive(Default)]
pub struct Model {
    /// By `GROUP/VOLUME`.
    pub volumes: Contents,
    /// The namespace of each volume in the target.
    pub nsids: BTreeMap<String, u32>,
    /// By `GROUP@SNAPSHOT/VOLUME`.
    pub snapshots: Contents,
    /// The volumes of each backup, by `VOLUME`. The oldest backup is first.
    pub backups: Vec<Contents>,
    /// The acknowledged writes.
    pub writes: Vec<Write>,
    /// The write that was in flight when the nodes were killed.
    pub interrupted: Option<Write>,
}

impl Model {
    pub fn of(script: &str) -> Self {
        let mut model = Self::default();
        steps(script).for_each(|step| model.apply(&step));
        model
    }

    /// Applies a step of a script. Commands that change no contents are ignored.
    pub fn apply(&mut self, step: &[&str]) {
        let bytes = |size: &str| size.strip_suffix("MiB").unwrap().parse::<usize>().unwrap() << 20;
        match *step {
            ["write", ref words @ ..] => self.write(Write::parse(words)),
            ["interrupt", ref words @ ..] => self.interrupted = Some(Write::parse(words)),
            ["ashlar", "volume", "create", name, "--size", size, ..] => self.add(name, vec![0; bytes(size)]),
            ["ashlar", "volume", "clone", from, name, ..] => self.add(name, self.snapshots[from].clone()),
            ["ashlar", "volume", "resize", name, "--size", size] => {
                self.volumes.get_mut(name).unwrap().resize(bytes(size), 0);
            }
            ["ashlar", "snapshot", "create", name] => {
                let (group, _) = name.split_once('@').unwrap();
                let volumes = members(&self.volumes, group).into_iter();
                self.snapshots.extend(volumes.map(|(volume, data)| (format!("{name}/{volume}"), data)));
            }
            ["ashlar", "snapshot", "delete", name, ..] => {
                self.snapshots.retain(|key, _| !key.starts_with(&format!("{name}/")));
            }
            ["ashlar", "backup", "create", snapshot] => self.backups.push(members(&self.snapshots, snapshot)),
            ["ashlar" | "stop", ..] => {}
            _ => panic!("not a step: {step:?}"),
        }
    }

    pub fn write(&mut self, write: Write) {
        let volume = self.volumes.get_mut(&write.volume).unwrap();
        volume[write.first * PAGE_BYTES..][..write.count * PAGE_BYTES].copy_from_slice(&write.data());
        self.writes.push(write);
    }

    fn add(&mut self, name: &str, data: Vec<u8>) {
        self.volumes.insert(name.to_owned(), data);
        self.nsids.insert(name.to_owned(), self.volumes.len() as u32);
    }
}

/// Returns the volumes of the group or snapshot `parent`, by `VOLUME`.
fn members(contents: &Contents, parent: &str) -> Contents {
    let prefix = format!("{parent}/");
    contents
        .iter()
        .filter_map(|(name, data)| Some((name.strip_prefix(&prefix)?.into(), data.clone())))
        .collect()
}
