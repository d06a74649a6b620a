//! The input of the rules: the repository's files, and its crates as reported by Cargo.

use std::collections::BTreeMap;
use std::path::Path;
use std::process::Command;
use std::sync::OnceLock;

use serde_json::Value;

use crate::dependencies::{Dependency, Package};

/// Directories that contain no project sources.
const IGNORED_DIRS: [&str; 6] = [".git", "target", "corpus", "artifacts", "coverage", "ashlar-data"];

/// A text file.
pub struct File {
    /// Path relative to the repository root.
    pub path: String,
    pub text: String,
}

impl File {
    pub fn is_rust(&self) -> bool {
        self.path.ends_with(".rs")
    }
}

/// The crates and files of the repository.
pub struct Workspace {
    pub packages: Vec<Package>,
    /// The root source files of the Cargo targets.
    pub targets: Vec<String>,
    /// Those of `targets` that Cargo builds as tests.
    pub tested_targets: Vec<String>,
    pub files: Vec<File>,
    /// The paths of all files, including fuzz corpora.
    names: Vec<String>,
}

impl Workspace {
    /// Returns the workspace, which is read on first use.
    pub fn load() -> &'static Self {
        static LOADED: OnceLock<Workspace> = OnceLock::new();
        LOADED.get_or_init(Self::read)
    }

    fn read() -> Self {
        let root = Path::new(env!("CARGO_MANIFEST_DIR"));
        let mut names = Vec::new();
        list(root, root, &mut names);
        names.sort();
        let is_text = |name: &&String| {
            let in_corpus = name.contains("/corpus/");
            let is_script = name.starts_with("scripts/") || name.starts_with(".ci/");
            !in_corpus
                && ([".rs", ".toml", ".md", ".js", ".pm"].iter().any(|end| name.ends_with(end)) || is_script)
        };
        let read = |path: &String| {
            let text = std::fs::read(root.join(path)).expect("a file of the repository");
            File { path: path.clone(), text: String::from_utf8_lossy(&text).into_owned() }
        };
        let files: Vec<File> = names.iter().filter(is_text).map(read).collect();
        let (packages, targets, tested_targets) = metadata(root);
        Self { packages, targets, tested_targets, files, names }
    }

    pub fn sources(&self) -> impl Iterator<Item = &File> {
        self.files.iter().filter(|file| file.is_rust())
    }

    pub fn rust_texts(&self) -> BTreeMap<String, String> {
        self.sources().map(|file| (file.path.clone(), file.text.clone())).collect()
    }

    pub fn fuzz_manifests(&self) -> impl Iterator<Item = &File> {
        let is_one = |path: &str| path == "fuzz/Cargo.toml" || path.ends_with("/fuzz/Cargo.toml");
        self.files.iter().filter(move |file| is_one(&file.path))
    }

    /// Returns the files under `folder`, as paths relative to it.
    pub fn names_under(&self, folder: &str) -> Vec<String> {
        self.names.iter().filter_map(|name| name.strip_prefix(folder)).map(str::to_owned).collect()
    }
}

fn list(root: &Path, folder: &Path, names: &mut Vec<String>) {
    for entry in std::fs::read_dir(folder).expect("a folder of the repository").flatten() {
        let (path, name) = (entry.path(), entry.file_name());
        let Ok(kind) = entry.file_type() else { continue };
        let is_corpus = name == "corpus" && folder.ends_with("fuzz");
        let skip = IGNORED_DIRS.iter().any(|not| name == *not) && !is_corpus;
        if kind.is_dir() && !skip {
            list(root, &path, names);
        } else if kind.is_file() {
            let path = path.strip_prefix(root).expect("below the root");
            names.push(path.to_str().expect("names are ASCII").to_owned());
        }
    }
}

/// Returns the crates, the root files of their targets and those of the tested ones, from `cargo metadata`.
fn metadata(root: &Path) -> (Vec<Package>, Vec<String>, Vec<String>) {
    let output = Command::new(env!("CARGO"))
        .args(["metadata", "--format-version", "1", "--no-deps", "--offline"])
        .current_dir(root)
        .output()
        .expect("cargo runs");
    assert!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));
    let metadata: Value = serde_json::from_slice(&output.stdout).expect("cargo metadata is JSON");
    let relative = |value: &Value| {
        let path = Path::new(value.as_str().expect("a path"));
        path.strip_prefix(root).expect("below the root").to_str().expect("ASCII").to_owned()
    };
    let all = metadata["packages"].as_array().expect("packages");
    let mut targets = Vec::new();
    let mut tested_targets = Vec::new();
    let mut packages = Vec::new();
    for package in all {
        let own = package["targets"].as_array().expect("targets").iter();
        let tested = own.clone().filter(|target| target["test"] == true);
        tested_targets.extend(tested.map(|target| relative(&target["src_path"])));
        targets.extend(own.map(|target| relative(&target["src_path"])));
        let name = package["name"].as_str().expect("a name").to_owned();
        // Fuzz crates may depend on any crate that they test.
        if name.ends_with("-fuzz") {
            continue;
        }
        let manifest = relative(&package["manifest_path"]);
        let dependencies = package["dependencies"].as_array().expect("dependencies").iter();
        let text = std::fs::read_to_string(root.join(&manifest)).expect("a manifest");
        packages.push(Package {
            name,
            manifest,
            text,
            dependencies: dependencies
                .map(|dependency| Dependency {
                    name: dependency["name"].as_str().expect("a name").to_owned(),
                    dev: dependency["kind"] == "dev",
                })
                .collect(),
        });
    }
    (packages, targets, tested_targets)
}
