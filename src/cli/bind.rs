//! `ashlar device bind` and `unbind`: move NVMe controllers between the kernel driver and vfio-pci.
//!
//! Both commands act on the local machine and need no running node.

use std::io::ErrorKind;

use ashlar_runtime::{BindError, BindStep, PciAddress, Sysfs};
use clap::Args;

use super::failure::{Exit, Failure};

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
    pub(crate) fn bind(self) -> Result<(), Failure> {
        let sysfs = Sysfs::default();
        let steps = sysfs.bind_steps(self.pci).map_err(|error| failed("bind", self.pci, &error))?;
        let next = format!("add it to the node with: ashlar device add pci:{}", self.pci);
        self.finish(
            &sysfs,
            &steps,
            "bind",
            &format!("{} is bound to vfio-pci until the next boot; {next}", self.pci),
        )
    }

    /// Rebinds the controller to the kernel's NVMe driver.
    pub(crate) fn unbind(self) -> Result<(), Failure> {
        let sysfs = Sysfs::default();
        let steps = sysfs.unbind_steps(self.pci).map_err(|error| failed("unbind", self.pci, &error))?;
        self.finish(&sysfs, &steps, "unbind", &format!("{} is bound to the kernel driver", self.pci))
    }

    fn finish(&self, sysfs: &Sysfs, steps: &[BindStep], verb: &str, done: &str) -> Result<(), Failure> {
        if self.dry_run {
            for BindStep { file, text } in steps {
                println!("echo {} > {}", text.trim(), file.display());
            }
            return Ok(());
        }
        sysfs.apply(self.pci, steps).map_err(|error| failed(verb, self.pci, &error))?;
        println!("{done}");
        Ok(())
    }
}

fn failed(verb: &str, pci: PciAddress, error: &BindError) -> Failure {
    let (exit, help) = exit_and_help(error);
    Failure::new(exit, format_args!("cannot {verb} {pci}: {error}"), help)
}

fn exit_and_help(error: &BindError) -> (Exit, &'static str) {
    match error {
        BindError::NotFound(_) => (Exit::NotFound, "list the PCI devices with `lspci -D`"),
        BindError::InUse { .. } => (Exit::Refused, "nothing was changed; stop using the disk first"),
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
