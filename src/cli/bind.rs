//! `ashlar device bind` and `unbind`: move NVMe controllers between the kernel driver and vfio-pci.
//!
//! Both commands act on the local machine and need no running node.

use std::io::ErrorKind;

use ashlar_runtime::{BindError, BindStep, PciAddress, Sysfs};
use clap::Args;

use super::error::{CliError, Exit};

#[derive(Args, Debug)]
pub(crate) struct Bind {
    /// The controller's PCI address, such as 0000:3b:00.0 (lspci -D shows it)
    pci: PciAddress,
    /// Print the sysfs writes without performing them
    #[arg(long)]
    dry_run: bool,
}

impl Bind {
    /// Binds the controller to vfio-pci.
    pub(crate) fn bind(self) -> Result<(), CliError> {
        let sysfs = Sysfs::default();
        let steps = sysfs.bind_steps(self.pci).map_err(|error| bind_error("bind", self.pci, &error))?;
        let hint = format!("add it to the node with: ashlar device add pci:{}", self.pci);
        self.apply(
            &sysfs,
            &steps,
            "bind",
            &format!("{} is bound to vfio-pci until the next boot; {hint}", self.pci),
        )
    }

    /// Rebinds the controller to the kernel's NVMe driver.
    pub(crate) fn unbind(self) -> Result<(), CliError> {
        let sysfs = Sysfs::default();
        let steps = sysfs.unbind_steps(self.pci).map_err(|error| bind_error("unbind", self.pci, &error))?;
        self.apply(&sysfs, &steps, "unbind", &format!("{} is bound to the kernel driver", self.pci))
    }

    fn apply(&self, sysfs: &Sysfs, steps: &[BindStep], verb: &str, done: &str) -> Result<(), CliError> {
        if self.dry_run {
            for BindStep { file, text } in steps {
                println!("echo {} > {}", text.trim(), file.display());
            }
            return Ok(());
        }
        sysfs.apply(self.pci, steps).map_err(|error| bind_error(verb, self.pci, &error))?;
        println!("{done}");
        Ok(())
    }
}

fn bind_error(verb: &str, pci: PciAddress, error: &BindError) -> CliError {
    let (exit, help) = exit_and_help(error);
    CliError::new(exit, format_args!("cannot {verb} {pci}: {error}"), help)
}

fn exit_and_help(error: &BindError) -> (Exit, &'static str) {
    match error {
        BindError::NotFound(_) => (Exit::NotFound, "list the PCI devices with `lspci -D`"),
        BindError::InUse { .. } => (Exit::InUse, "nothing was changed; stop using the disk first"),
        BindError::CheckFailed { source, .. } => {
            let help = match source.kind() {
                ErrorKind::PermissionDenied => "nothing was changed; run the command as root",
                // The disk appears in sysfs before its device node does.
                ErrorKind::NotFound => {
                    "nothing was changed; the kernel may still be probing the controller, so retry shortly"
                }
                _ => "nothing was changed",
            };
            (Exit::Failed, help)
        }
        BindError::Step { source, .. } if source.kind() == ErrorKind::PermissionDenied => {
            (Exit::Failed, "run the command again as root; it resumes at this step")
        }
        BindError::Step { .. } => (Exit::Failed, "run the command again; it resumes at this step"),
        _ => (Exit::Failed, ""),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_permission_errors_suggest_root() {
        for kind in [ErrorKind::PermissionDenied, ErrorKind::NotFound, ErrorKind::ResourceBusy] {
            let errors = [
                BindError::CheckFailed { disk: "/dev/nvme0n1".into(), source: kind.into() },
                BindError::Step { step: "write".into(), source: kind.into() },
            ];
            for error in errors {
                let (_, help) = exit_and_help(&error);
                assert_eq!(help.contains("root"), kind == ErrorKind::PermissionDenied, "{error}: {help}");
            }
        }
    }
}
