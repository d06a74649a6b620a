//! `ashlar volume import` and `ashlar volume export`.

use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use ashlar_config::Bytes;
use ashlar_image::{ExportOptions, Format, ImportOptions, Monitor};
use clap::Args;
use clap::builder::{PossibleValuesParser, TypedValueParser};
use indicatif::ProgressBar;
use signal_hook::consts::{SIGHUP, SIGINT, SIGTERM};
use signal_hook::flag;

use super::{Settings, describe_new};
use crate::cli::error::{CliError, Exit};
use crate::cli::{Global, operation, output};

#[derive(Args, Debug)]
pub(crate) struct Import {
    /// The image file, or a block device
    file: PathBuf,
    /// The new volume: NAME or GROUP/NAME
    name: String,
    /// Format of the image; by default the file's extension, otherwise raw
    #[arg(long, value_parser = format_parser())]
    format: Option<Format>,
    /// Directory for the temporary raw copy of a qcow2, VMDK or VHDX image
    #[arg(long, value_name = "DIR", default_value = "/var/tmp")]
    scratch_dir: PathBuf,
    /// Size of the volume, if it is to be larger than the image; rounded up to a whole block
    #[arg(long, value_parser = Bytes::parse_option)]
    size: Option<Bytes>,
    #[command(flatten)]
    cleanup: Cleanup,
    #[command(flatten)]
    settings: Settings,
}

#[derive(Args, Debug)]
struct Cleanup {
    /// The cluster deletes the temporary objects if it does not hear from this command for so long
    #[arg(long, default_value = "2m", value_name = "DURATION", value_parser = ashlar_config::duration::parse)]
    cleanup_after: Duration,
}

#[derive(Args, Debug)]
pub(crate) struct Export {
    /// A volume, GROUP@SNAPSHOT/VOLUME, or GROUP@SNAPSHOT if the snapshot has only one volume
    source: String,
    /// The image file to create
    file: PathBuf,
    /// Format of the image; by default the file's extension, otherwise raw
    #[arg(long, value_parser = format_parser())]
    format: Option<Format>,
    /// Replace the file if it exists
    #[arg(long)]
    force: bool,
    /// Read the volume itself, which must not be attached to a target; for pass-through volumes and full pools
    #[arg(long)]
    no_snapshot: bool,
    #[command(flatten)]
    cleanup: Cleanup,
}

fn format_parser() -> impl TypedValueParser<Value = Format> {
    PossibleValuesParser::new(Format::ALL.map(Format::as_str))
        .map(|name| Format::from_name(&name).expect("the parser accepts only format names"))
}

impl Import {
    pub(super) fn run(self, global: &Global) -> Result<(), CliError> {
        let Self { file, name, format, scratch_dir, size, cleanup: Cleanup { cleanup_after }, settings } =
            self;
        let options =
            ImportOptions { file, format, scratch_dir, cleanup_after, volume: settings.request(name, size)? };
        let volume = ashlar_image::import(&global.client(), &options, &Terminal::new()?)?;
        output::show(global.output, &volume, |volume| {
            format!("imported {} to {}", options.file.display(), describe_new(volume))
        })
    }
}

impl Export {
    pub(super) fn run(self, global: &Global) -> Result<(), CliError> {
        let Self { source, file, format, force, no_snapshot, cleanup: Cleanup { cleanup_after } } = self;
        let options = ExportOptions { source, file, format, overwrite: force, no_snapshot, cleanup_after };
        let image = ashlar_image::export(&global.client(), &options, &Terminal::new()?)?;
        output::show(global.output, &image, |image| {
            let [size, data] = [image.size_bytes, image.data_bytes].map(|bytes| Bytes::new(bytes).rounded());
            let source = &options.source;
            let file = options.file.display();
            let format = image.format.as_str();
            format!("exported {source} to {file}: {format}, {size} with {data} of data")
        })
    }
}

/// Shows a progress bar if standard error is a terminal, and turns signals into a cancellation.
struct Terminal {
    bar: ProgressBar,
    cancelled: Arc<AtomicBool>,
}

impl Terminal {
    fn new() -> Result<Self, CliError> {
        let cancelled = Arc::new(AtomicBool::new(false));
        let mut signals = [SIGINT, SIGTERM].into_iter().chain((!ignores_hangup()).then_some(SIGHUP));
        // A second Ctrl-C skips the cleanup, which may be waiting for a node.
        flag::register_conditional_default(SIGINT, Arc::clone(&cancelled))
            .and_then(|_| {
                signals.try_for_each(|signal| flag::register(signal, Arc::clone(&cancelled)).map(drop))
            })
            .map_err(|error| {
                CliError::new(Exit::Failed, format_args!("cannot handle signals: {error}"), "")
            })?;
        Ok(Self { bar: operation::progress_bar(0), cancelled })
    }
}

/// Returns true if the process runs under `nohup`, which a handler for SIGHUP would defeat.
fn ignores_hangup() -> bool {
    let status = std::fs::read_to_string("/proc/self/status").unwrap_or_default();
    let mask =
        status.lines().find_map(|line| u64::from_str_radix(line.strip_prefix("SigIgn:")?.trim(), 16).ok());
    mask.is_some_and(|mask| mask & (1 << (SIGHUP - 1)) != 0)
}

impl Monitor for Terminal {
    fn begin(&self, step: &'static str, total_bytes: u64) {
        self.bar.set_message(step);
        self.bar.set_length(total_bytes);
        self.bar.reset();
    }

    fn progress(&self, done_bytes: u64) {
        self.bar.set_position(done_bytes);
    }

    fn warn(&self, message: String) {
        self.bar.suspend(|| output::print_stderr(&format!("warning: {}", output::printable(message))));
    }

    fn is_cancelled(&self) -> bool {
        self.cancelled.load(Ordering::Relaxed)
    }
}
