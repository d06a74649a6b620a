//! `ashlar device bind` and `unbind`: move NVMe controllers between the kernel driver and vfio-pci.
//!
//! Both commands act on the local machine and need no running node.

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
        let next = format!("give it to the node: ashlar device add pci:{}", self.pci);
        self.finish(
            &sysfs,
            &steps,
            "bind",
            &format!("{} is with vfio-pci until the next boot; {next}", self.pci),
        )
    }

    /// Rebinds the controller to the kernel's NVMe driver.
    pub(crate) fn unbind(self) -> Result<(), Failure> {
        let sysfs = Sysfs::default();
        let steps = sysfs.unbind_steps(self.pci).map_err(|error| failed("unbind", self.pci, &error))?;
        self.finish(&sysfs, &steps, "unbind", &format!("{} is with the kernel", self.pci))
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
    let (exit, help) = match error {
        BindError::NotFound(_) => (Exit::NotFound, "lspci -D shows what there is"),
        BindError::InUse { .. } => (Exit::Refused, "nothing was changed; stop what uses it first"),
        BindError::CheckFailed { .. } => (Exit::Failed, "nothing was changed; it needs root"),
        BindError::Step { .. } => (Exit::Failed, "the same command again goes on from there; it needs root"),
        _ => (Exit::Failed, ""),
    };
    Failure::new(exit, format_args!("cannot {verb} {pci}: {error}"), help)
}
