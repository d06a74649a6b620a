//! Runs the cluster chapter: its configuration and all its commands, on machines with separate network namespaces.
//!
//! Only addresses, paths, `ssh` and the placeholders `TOKEN` and `ID` are substituted, and the nodes are made small.

use std::fs::{self, File};
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::time::{Duration, Instant};

use super::docs;
use crate::cluster::network::{HOSTS, Network, address};
use crate::harness::binary;
use crate::harness::node::{NodeDir, TIMEOUT};

const NODES: [&str; 3] = ["rack1-a", "rack2-a", "rack3-a"];
/// The index of the operator's machine, after those of the nodes.
const OPERATOR: usize = 3;
const SMALL: &str = "[reactors]\ncores = 1\npin = false\nspin = \"0s\"\n[memory]\nbuffers = \"16MiB\"\n";

/// Returns the code blocks of `page` in `language`.
fn blocks<'a>(page: &'a str, language: &str) -> Vec<&'a str> {
    page.split("```")
        .skip(1)
        .step_by(2)
        .filter_map(|it| it.strip_prefix(language)?.strip_prefix('\n'))
        .collect()
}

/// Returns the machines that the first line of `block` names, or else the first node.
fn machines(block: &str) -> Vec<usize> {
    let Some(names) = block.lines().next().and_then(|line| line.strip_prefix("# on ")) else {
        return vec![0];
    };
    let index =
        |name| NODES.iter().chain(&["your machine"]).position(|it| *it == name).expect("a known machine");
    names.split(" and ").map(index).collect()
}

struct Site<'a> {
    network: &'a Network,
    root: &'a Path,
    nodes: Vec<Child>,
}

impl Drop for Site<'_> {
    fn drop(&mut self) {
        for (index, node) in self.nodes.iter_mut().enumerate() {
            let _ = (node.kill(), node.wait());
            if std::thread::panicking() {
                eprintln!(
                    "{}",
                    fs::read_to_string(self.root.join(format!("{index}/log"))).unwrap_or_default()
                );
            }
        }
    }
}

impl Site<'_> {
    fn home(&self, machine: usize) -> PathBuf {
        let home = self.root.join(machine.to_string());
        fs::create_dir_all(&home).unwrap();
        home
    }

    /// Adapts the addresses and paths in `text` to `machine`, and creates the disks that it names.
    fn adapt(&self, machine: usize, text: &str) -> String {
        let [home, first] = [machine, 0].map(|it| self.home(it).display().to_string());
        for disk in text.split([' ', '"']).filter_map(|word| word.strip_prefix("/dev/")) {
            File::create(self.home(machine).join(disk)).unwrap().set_len(2 << 30).unwrap();
        }
        let text = text
            .replace("/dev/", &format!("{home}/"))
            .replace("/etc/ashlar/", &format!("{home}/"))
            .replace("scp ", "cp ")
            .replace("rack1-a:/var/lib/ashlar/", &format!("{first}/ashlar-data/"))
            .replace("rack1-a:", &format!("{first}/"));
        (0..NODES.len())
            .fold(text, |text, node| text.replace(&format!("10.0.0.1{}", node + 1), &address(node)))
    }

    /// Writes the configuration of each node: that of the first, with its own name, label and address.
    fn configure(&self, first: &str) {
        for (index, name) in NODES.iter().enumerate() {
            let (number, data) = (index + 1, self.home(index).join("ashlar-data"));
            let text = first
                .replace(NODES[0], name)
                .replace("rack = \"1\"", &format!("rack = \"{number}\""))
                .replace("10.0.0.11", &format!("10.0.0.1{number}"));
            let text = self.adapt(index, &text).replace("[node]\n", &format!("[node]\ndata = {data:?}\n"));
            fs::write(self.home(index).join("ashlar.toml"), text + SMALL).unwrap();
        }
    }

    fn shell(&self, machine: usize, line: &str) -> Command {
        let mut command = Command::new("sh");
        command.args(["-ec", line]);
        if machine != OPERATOR {
            command = self.network.on_node(machine, &command);
        }
        let programs = Path::new(binary::path()).parent().unwrap().display();
        let (path, home) = (format!("{programs}:{}", std::env::var("PATH").unwrap()), self.home(machine));
        command.env_clear().env("PATH", path).env("HOME", &home).current_dir(&home).stdin(Stdio::null());
        command
    }

    /// Runs a command that must succeed, and returns its standard output.
    fn run(&self, machine: usize, line: &str) -> String {
        let output = self.shell(machine, line).output().unwrap();
        assert!(output.status.success(), "{line}: {}", String::from_utf8_lossy(&output.stderr));
        String::from_utf8(output.stdout).unwrap()
    }

    /// Waits as a reader would: until the node on `machine` has its device, and reports a healthy cluster.
    fn settle(&self, machine: usize) {
        let line =
            format!("ashlar status --exit-code; ashlar device list | grep -q 'active *{}'", NODES[machine]);
        let deadline = Instant::now() + TIMEOUT;
        loop {
            let output = self.shell(machine, &line).output().unwrap();
            if output.status.success() {
                return;
            }
            assert!(Instant::now() < deadline, "{output:?}");
            std::thread::sleep(Duration::from_millis(100));
        }
    }

    fn start(&mut self, machine: usize, line: &str) {
        let log = File::create(self.home(machine).join("log")).unwrap();
        let node = self.shell(machine, &format!("exec {line}")).stderr(log).spawn().unwrap();
        self.nodes.push(node);
        self.settle(machine);
    }
}

fn follow_the_chapter(network: &Network) {
    let (page, root) = (fs::read_to_string(docs("cluster.md")).unwrap(), tempfile::tempdir().unwrap());
    let mut site = Site { network, root: root.path(), nodes: Vec::new() };
    let [configuration] = blocks(&page, "toml")[..] else {
        panic!("the chapter must have one configuration")
    };
    site.configure(configuration);

    let west_dir = NodeDir::new();
    site.run(OPERATOR, "PATH=$PATH:/usr/sbin:/sbin ip link set dev lo up");
    west_dir.configure(&["127.0.0.1:0"], &format!("{HOSTS}:7070"));
    let west = west_dir.start();
    let token = west.data().join("admin.token");
    site.run(
        OPERATOR,
        &format!("ashlar context add west --api {} --token-file {}", west.api, token.display()),
    );

    // The output of the latest command.
    let mut previous = String::new();
    for block in blocks(&page, "sh") {
        for machine in machines(block) {
            for line in block.lines().filter(|line| !line.starts_with('#')) {
                let first_column =
                    previous.split_whitespace().find(|it| it.chars().any(|c| c.is_ascii_digit()));
                let word = |word| match word {
                    "TOKEN" => previous.trim(),
                    "ID" => first_column.expect("the list has a row"),
                    word => word,
                };
                let line = site.adapt(machine, line);
                let line = line.split(' ').map(word).collect::<Vec<_>>().join(" ");
                if line.starts_with("ashlar serve") {
                    site.start(machine, &line);
                } else if let Some(remote) = line.strip_prefix("ssh rack1-a ") {
                    let (command, file) = remote.split_once(" > ").expect("the output goes to a file");
                    fs::write(site.home(machine).join(file), site.run(0, command)).unwrap();
                } else {
                    previous = site.run(machine, &line);
                    site.settle(0);
                }
            }
        }
    }

    assert_eq!(site.nodes.len(), NODES.len());
    let is_paired = |line| site.run(OPERATOR, line).contains("\"reachable\": true");
    west.wait_until("each cluster reaches the other", || {
        is_paired("ashlar remote list --output json")
            && is_paired("ashlar --context west remote list --output json")
    });
    site.nodes[0].kill().unwrap();
    assert!(site.run(OPERATOR, "ashlar status").contains("Health"));
}

#[test]
fn the_cluster_chapter_works() {
    match Network::new() {
        Ok(network) => network.enter(|| follow_the_chapter(&network)),
        Err(reason) => {
            assert!(std::env::var_os("ASHLAR_GATE").is_none(), "{reason}");
            eprintln!("skipped: {reason}");
        }
    }
}
