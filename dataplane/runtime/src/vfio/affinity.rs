//! Pins a controller's interrupts to the core of the reactor that waits for them.
//!
//! By default the kernel spreads interrupts over all cores. One handled elsewhere disturbs the reactor on
//! that core, and then needs a cross-core wakeup.

use std::{fs, io};

use super::PciAddress;
use crate::sys;

/// Where the kernel lists its interrupts.
const INTERRUPTS: &str = "/proc/interrupts";

/// Sets the affinity of a function's MSI-X `vector` to that of the calling thread, which is one core for a
/// reactor. Returns the core list that was written.
///
/// # Errors
/// The kernel lists no such interrupt, or refuses to move it.
pub(super) fn follow_thread(address: PciAddress, vector: u16) -> io::Result<String> {
    let number = number(&fs::read_to_string(INTERRUPTS)?, address, vector);
    let number = number.ok_or_else(|| io::Error::from(io::ErrorKind::NotFound))?;
    let cores = sys::allowed_cores().iter().map(ToString::to_string).collect::<Vec<_>>().join(",");
    fs::write(format!("/proc/irq/{number}/smp_affinity_list"), &cores)?;
    Ok(cores)
}

/// Finds the IRQ number of a function's vector in the text of `/proc/interrupts`.
fn number(interrupts: &str, address: PciAddress, vector: u16) -> Option<u32> {
    let name = format!("vfio-msix[{vector}]({address})");
    let line = interrupts.lines().find(|line| line.split_whitespace().next_back() == Some(&name))?;
    line.split_once(':')?.0.trim().parse().ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    const LIST: &str = "            CPU0       CPU1
   0:         33          0   IO-APIC    2-edge      timer
  24:          0          7  PCI-MSIX-0000:00:03.0    0-edge      vfio-msix[0](0000:00:03.0)
  25:          0          0  PCI-MSIX-0000:00:03.0    1-edge      vfio-msix[1](0000:00:03.0)
  35:          0          0  PCI-MSIX-0000:01:00.0   11-edge      vfio-msix[11](0000:01:00.0)
 124:          0          0  PCI-MSIX-0000:01:00.0    1-edge      vfio-msix[1](0000:01:00.0)
 NMI:          0          0   Non-maskable interrupts
";

    #[test]
    fn a_vector_is_found_by_its_function_and_number() {
        let find = |address: &str, vector| number(LIST, address.parse().unwrap(), vector);
        assert_eq!(find("0000:00:03.0", 0), Some(24));
        assert_eq!(find("0000:00:03.0", 1), Some(25));
        assert_eq!(find("0000:01:00.0", 1), Some(124));
        assert_eq!(find("0000:01:00.0", 0), None);
        assert_eq!(find("0000:02:00.0", 0), None);
    }
}
