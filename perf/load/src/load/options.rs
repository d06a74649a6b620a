//! Command-line options of the load generator.

use std::net::ToSocketAddrs;
use std::path::PathBuf;
use std::time::Duration;

use ashlar_config::Bytes;
use ashlar_nvmeof::view::{DhchapKey, DhchapKeys, TlsKey};
use clap::{Args, ValueEnum};

use crate::client::{Digests, HostOptions};
use crate::iscsi::InitiatorOptions;

/// The access pattern.
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub enum Pattern {
    /// Sequential, with a separate region for each connection.
    Seq,
    /// Uniformly random.
    Random,
}

/// The protocol used to reach the target.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Protocol {
    /// NVMe/TCP.
    Nvme,
    /// iSCSI.
    Iscsi,
    /// vhost-user-blk.
    Vhost,
    /// The NVMe/TCP subset that `ashlar-echo` implements.
    Echo,
}

/// The load to generate. `--nqn`, `--iqn`, `--vhost` or `--raw-echo` chooses the protocol.
#[derive(Args, Clone, Debug)]
pub struct Options {
    /// Address and port of the target. Defaults to 127.0.0.1 and the protocol's standard port.
    #[arg(long, value_parser = parse_address)]
    pub addr: Option<String>,
    /// NQN of the subsystem; selects NVMe/TCP.
    #[arg(long, required_unless_present_any = ["iqn", "vhost", "raw_echo"], conflicts_with = "iqn")]
    pub nqn: Option<String>,
    /// NQN of this host (NVMe/TCP).
    #[arg(long)]
    pub hostnqn: Option<String>,
    /// DH-HMAC-CHAP key of this host (DHHC-1:...).
    #[arg(long, env = "ASHLAR_DHCHAP_SECRET", hide_env_values = true)]
    pub dhchap_secret: Option<DhchapKey>,
    /// DH-HMAC-CHAP key that the controller must prove.
    #[arg(long, env = "ASHLAR_DHCHAP_CTRL_SECRET", hide_env_values = true, requires = "dhchap_secret")]
    pub dhchap_ctrl_secret: Option<DhchapKey>,
    /// Pre-shared key of this host (NVMeTLSkey-1:...); selects TLS.
    #[arg(long, env = "ASHLAR_TLS_KEY", hide_env_values = true, conflicts_with_all = ["iqn", "raw_echo"])]
    pub tls_key: Option<TlsKey>,
    /// IQN of the target; selects iSCSI.
    #[arg(long, conflicts_with = "raw_echo")]
    pub iqn: Option<String>,
    /// IQN of this initiator (iSCSI).
    #[arg(long)]
    pub initiator: Option<String>,
    /// Logical unit to use (iSCSI).
    #[arg(long, default_value_t = 0, value_parser = clap::value_parser!(u16).range(0..16_384))]
    pub lun: u16,
    /// Negotiate InitialR2T=Yes: send no unsolicited Data-Out PDUs (iSCSI).
    #[arg(long)]
    pub initial_r2t: bool,
    /// Negotiate ImmediateData=No: send no data in command PDUs (iSCSI).
    #[arg(long)]
    pub no_immediate_data: bool,
    /// Path of a socket; selects vhost-user-blk.
    #[arg(long, value_name = "SOCKET", conflicts_with_all = ["nqn", "iqn", "raw_echo", "flood"])]
    pub vhost: Option<PathBuf>,
    /// Namespace to use (NVMe/TCP).
    #[arg(long, default_value_t = 1)]
    pub nsid: u32,
    /// Number of connections: I/O queues of one controller or device, or iSCSI sessions.
    #[arg(long, default_value_t = 1, value_parser = clap::value_parser!(u16).range(1..=1024))]
    pub connections: u16,
    /// Queue depth per connection.
    #[arg(long, default_value_t = 32, value_parser = clap::value_parser!(u16).range(1..=4096))]
    pub depth: u16,
    /// Size of each I/O.
    #[arg(long, default_value = "4KiB")]
    pub block_size: Bytes,
    /// Reads, in percent; the rest are writes.
    #[arg(long, default_value_t = 100, value_parser = clap::value_parser!(u8).range(0..=100))]
    pub mix: u8,
    /// Write Zeroes (SCSI: WRITE SAME of zeros), in percent of the writes.
    #[arg(long, default_value_t = 0, value_parser = clap::value_parser!(u8).range(0..=100))]
    pub zero_percent: u8,
    /// Number of writes between Flush commands (SCSI: SYNCHRONIZE CACHE); 0 disables them.
    #[arg(long, default_value_t = 0)]
    pub flush_every: u32,
    /// The access pattern.
    #[arg(long, value_enum, default_value = "random")]
    pub pattern: Pattern,
    /// Limit I/O to this many bytes at the start of the namespace or logical unit.
    #[arg(long)]
    pub span: Option<Bytes>,
    /// Access only every Nth block, so that little data has a large block map.
    #[arg(long, value_name = "N", default_value_t = 1, conflicts_with = "verify")]
    #[arg(value_parser = clap::value_parser!(u64).range(1..))]
    pub stride: u64,
    /// Seed of the random number generator.
    #[arg(long, default_value_t = 1)]
    pub seed: u64,
    /// How long to measure, in seconds.
    #[arg(long, default_value_t = 10.0, value_parser = seconds)]
    pub seconds: f64,
    /// How long to run before measuring, in seconds.
    #[arg(long, default_value_t = 1.0, value_parser = seconds)]
    pub warm_up: f64,
    /// Think time after each completion, in microseconds. Lets the target go to sleep between commands.
    #[arg(long, value_name = "MICROSECONDS", default_value_t = 0)]
    pub pause_us: u32,
    /// Sleep until a reply arrives, as fio does, instead of polling. For a target that shares the cores of this program.
    #[arg(long, conflicts_with_all = ["pause_us", "flood", "tls_key"])]
    pub sleep: bool,
    /// Concurrently saturate this subsystem or target at the same address, with the same kind of I/O over one
    /// connection of another host. The reported latencies exclude the flood.
    #[arg(long, value_name = "NQN|IQN", conflicts_with = "raw_echo")]
    pub flood: Option<String>,
    /// Queue depth of the flood.
    #[arg(long, default_value_t = 128, value_parser = clap::value_parser!(u16).range(1..=4096))]
    pub flood_depth: u16,
    /// Write self-describing data and verify every read against the last acknowledged write. All written
    /// data is read back at the end.
    #[arg(long)]
    pub verify: bool,
    /// After a connection loss, try to reconnect for up to this many seconds, then continue.
    #[arg(long, value_name = "SECONDS", default_value_t = 0.0, value_parser = seconds)]
    pub survive_reconnect: f64,
    /// Enable header and data digests.
    #[arg(long)]
    pub digest: bool,
    /// Keep submission queue flow control on (disables the C2HData SUCCESS flag).
    #[arg(long)]
    pub flow_control: bool,
    /// Keep-alive timeout in milliseconds; 0 for none.
    #[arg(long, default_value_t = 15_000)]
    pub kato_ms: u32,
    /// Core to run on.
    #[arg(long)]
    pub cpu: Option<usize>,
    /// Process whose CPU time to report.
    #[arg(long)]
    pub target_pid: Option<u32>,
    /// Talk to `ashlar-echo` instead of a target.
    #[arg(long, conflicts_with = "verify")]
    pub raw_echo: bool,
    /// Write a line per measured command to this file, as fio does: the time of its completion in milliseconds of
    /// Unix time, and its latency in nanoseconds.
    #[arg(long, value_name = "FILE")]
    pub latency_log: Option<PathBuf>,
    /// Print one JSON object instead of the table.
    #[arg(long)]
    pub json: bool,
}

impl Options {
    /// Returns the selected protocol.
    #[must_use]
    pub fn protocol(&self) -> Protocol {
        match () {
            () if self.raw_echo => Protocol::Echo,
            () if self.iqn.is_some() => Protocol::Iscsi,
            () if self.vhost.is_some() => Protocol::Vhost,
            () => Protocol::Nvme,
        }
    }

    /// Returns the options for the flood of another volume, if `--flood` is given.
    #[must_use]
    pub fn flooding(&self) -> Option<Self> {
        let name = self.flood.clone()?;
        let mut flood = Self {
            connections: 1,
            depth: self.flood_depth,
            verify: false,
            pause_us: 0,
            flood: None,
            latency_log: None,
            dhchap_secret: None,
            tls_key: None,
            ..self.clone()
        };
        if self.protocol() == Protocol::Iscsi {
            flood.initiator = Some(format!("{}:flood", self.initiator().initiator));
            flood.iqn = Some(name);
        } else {
            flood.hostnqn = Some(format!("{}:flood", self.host().hostnqn));
            flood.nqn = Some(name);
        }
        Some(flood)
    }

    /// Returns the address and port of the target.
    #[must_use]
    pub fn address(&self) -> String {
        let default = match self.protocol() {
            Protocol::Iscsi => "127.0.0.1:3260",
            Protocol::Nvme | Protocol::Vhost | Protocol::Echo => "127.0.0.1:4420",
        };
        self.addr.clone().unwrap_or_else(|| default.into())
    }

    fn digests(&self) -> Digests {
        if self.digest { Digests::BOTH } else { Digests::NONE }
    }

    /// Returns the iSCSI login options.
    #[must_use]
    pub fn initiator(&self) -> InitiatorOptions {
        let mut initiator = InitiatorOptions::new(&self.address(), self.iqn.as_deref().unwrap_or_default());
        if let Some(name) = &self.initiator {
            initiator.initiator.clone_from(name);
        }
        initiator.lun = self.lun;
        initiator.digests = self.digests();
        initiator.initial_r2t = self.initial_r2t;
        initiator.immediate_data = !self.no_immediate_data;
        initiator
    }

    /// Returns the NVMe/TCP connection options.
    #[must_use]
    pub fn host(&self) -> HostOptions {
        let mut host = HostOptions::new(&self.address(), self.nqn.as_deref().unwrap_or_default());
        if let Some(hostnqn) = &self.hostnqn {
            host.hostnqn.clone_from(hostnqn);
        }
        let controller = self.dhchap_ctrl_secret.clone();
        host.dhchap = self.dhchap_secret.clone().map(|host| DhchapKeys { host, controller });
        host.tls.clone_from(&self.tls_key);
        host.digests = self.digests();
        host.no_flow_control = !self.flow_control;
        host.kato_ms = self.kato_ms;
        host
    }

    /// Returns the reconnect timeout.
    #[must_use]
    pub fn reconnect_for(&self) -> Duration {
        Duration::from_secs_f64(self.survive_reconnect)
    }
}

fn parse_address(text: &str) -> Result<String, String> {
    text.to_socket_addrs().map(|_| text.to_owned()).map_err(|error| format!("{error}; write HOST:PORT"))
}

fn seconds(text: &str) -> Result<f64, String> {
    match text.parse::<f64>() {
        Ok(value) if (0.0..=1e6).contains(&value) => Ok(value),
        _ => Err("not a number of seconds from 0 to 1000000".into()),
    }
}
