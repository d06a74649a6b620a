//! Blocking system calls to the kernel's NVMe driver, used before the device is attached to a reactor.

use std::fs::File;
use std::io;
use std::os::fd::AsRawFd;

use ashlar_env::buf::{BufMut, BufPool, PoolPlan};
use ashlar_nvme::{PASSTHROUGH_BYTES, PassthroughCommand, Status};
use io_uring::{IoUring, cqueue, opcode, squeue, types};

use crate::sys::check;

/// `NVME_IOCTL_ID`, `NVME_IOCTL_ADMIN_CMD`, `NVME_URING_CMD_IO` of `linux/nvme_ioctl.h`.
const NVME_IOCTL_ID: libc::Ioctl = 0x4E40;
const NVME_IOCTL_ADMIN_CMD: libc::Ioctl = 0xC048_4E41_u32 as libc::Ioctl;
const NVME_URING_CMD_IO: u32 = 0xC048_4E80;

/// Builds the submission queue entry for a command. `slab` is the index of its buffer, if registered with the
/// ring.
pub(super) fn entry(
    generic: &File,
    command: PassthroughCommand,
    slab: Option<u16>,
    user_data: u64,
) -> squeue::Entry128 {
    let mut bytes = [0; 80];
    // architecture: allows copy_from_slice, because it is a command without its data
    bytes[..PASSTHROUGH_BYTES].copy_from_slice(&command.bytes());
    let fd = types::Fd(generic.as_raw_fd());
    opcode::UringCmd80::new(fd, NVME_URING_CMD_IO).cmd(bytes).buf_index(slab).build().user_data(user_data)
}

/// Returns the namespace id of a block or generic device.
pub(super) fn nsid(device: &File) -> io::Result<u32> {
    // SAFETY: the request takes no argument.
    check(unsafe { libc::ioctl(device.as_raw_fd(), NVME_IOCTL_ID) }).map(|nsid| nsid as u32)
}

/// Allocates a zeroed page and returns it with its address.
fn page() -> (BufMut, u64) {
    let pool = BufPool::on_heap(PoolPlan { limits: [1, 0, 0, 0, 0] });
    let mut page = pool.try_zeroed(4096).expect("a new pool has a page");
    let address = page.as_mut_ptr().expose_provenance() as u64;
    (page, address)
}

/// Runs an admin command that transfers one page, and returns the page.
pub(super) fn admin(generic: &File, command: PassthroughCommand) -> io::Result<BufMut> {
    let (page, address) = page();
    let mut bytes = command.with_data(address, page.len() as u32).bytes();
    // SAFETY: the request reads and writes a command of this size, whose data pointer is to a page that lives
    // on until the call returns. The kernel has ended the command by then.
    let result =
        check(unsafe { libc::ioctl(generic.as_raw_fd(), NVME_IOCTL_ADMIN_CMD, bytes.as_mut_ptr()) })?;
    check_result(result)?;
    Ok(page)
}

/// Issues a test read through a temporary ring, in the same way as later I/O.
pub(super) fn try_read(generic: &File, command: PassthroughCommand, len: u32) -> io::Result<()> {
    let mut ring = IoUring::<squeue::Entry128, cqueue::Entry32>::builder().build(1)?;
    let (page, address) = page();
    let entry = entry(generic, command.with_data(address, len), None, 0);
    // SAFETY: the page is freed only after the command has completed.
    unsafe { ring.submission().push(&entry) }.expect("the ring is empty");
    loop {
        match ring.submit_and_wait(1) {
            Err(error) if error.kind() == io::ErrorKind::Interrupted => {}
            Err(error) => {
                std::mem::forget(page);
                return Err(error);
            }
            Ok(_) => {
                if let Some(completion) = ring.completion().next() {
                    return check_result(completion.result());
                }
            }
        }
    }
}

/// Converts a command's result: negative is a kernel error, positive an NVMe status.
fn check_result(result: i32) -> io::Result<()> {
    match result {
        0 => Ok(()),
        1.. => Err(io::Error::other(Status::from_bits(result as u16).to_string())),
        _ => Err(io::Error::from_raw_os_error(-result)),
    }
}
