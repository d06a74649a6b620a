//! What is asked of the kernel's NVMe driver by system calls, which block: before a reactor has the device.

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

/// The entry for a command. `slab`: that of its memory, where it is registered with the ring.
pub(super) fn entry(
    generic: &File,
    command: PassthroughCommand,
    slab: Option<u16>,
    user_data: u64,
) -> squeue::Entry128 {
    let mut bytes = [0; 80];
    // law: allows copy_from_slice, because it is a command without its data
    bytes[..PASSTHROUGH_BYTES].copy_from_slice(&command.bytes());
    let fd = types::Fd(generic.as_raw_fd());
    opcode::UringCmd80::new(fd, NVME_URING_CMD_IO).cmd(bytes).buf_index(slab).build().user_data(user_data)
}

/// The number of the namespace that a block or generic device is.
pub(super) fn nsid(device: &File) -> io::Result<u32> {
    // SAFETY: the request takes no argument.
    check(unsafe { libc::ioctl(device.as_raw_fd(), NVME_IOCTL_ID) }).map(|nsid| nsid as u32)
}

/// A page of memory, and its address.
fn page() -> (BufMut, u64) {
    let pool = BufPool::on_heap(PoolPlan { limits: [1, 0, 0, 0, 0] });
    let mut page = pool.try_zeroed(4096).expect("a new pool has a page");
    let address = page.as_mut_ptr().expose_provenance() as u64;
    (page, address)
}

/// Runs an admin command whose data are a page.
pub(super) fn admin(generic: &File, command: PassthroughCommand) -> io::Result<BufMut> {
    let (page, address) = page();
    let mut bytes = command.with_data(address, page.len() as u32).bytes();
    // SAFETY: the request reads and writes a command of this size, whose data pointer is to a page that lives on until the
    // call returns. The kernel has ended the command by then.
    let result =
        check(unsafe { libc::ioctl(generic.as_raw_fd(), NVME_IOCTL_ADMIN_CMD, bytes.as_mut_ptr()) })?;
    answered(result)?;
    Ok(page)
}

/// Reads into a page by a ring of its own, as disks will.
pub(super) fn try_read(generic: &File, command: PassthroughCommand, len: u32) -> io::Result<()> {
    let mut ring = IoUring::<squeue::Entry128, cqueue::Entry32>::builder().build(1)?;
    let (page, address) = page();
    let entry = entry(generic, command.with_data(address, len), None, 0);
    // SAFETY: the page is given back only when the command has ended.
    unsafe { ring.submission().push(&entry) }.expect("an empty ring has room");
    loop {
        match ring.submit_and_wait(1) {
            Err(error) if error.kind() == io::ErrorKind::Interrupted => {}
            Err(error) => {
                std::mem::forget(page);
                return Err(error);
            }
            Ok(_) => {
                if let Some(completion) = ring.completion().next() {
                    return answered(completion.result());
                }
            }
        }
    }
}

/// What a command's result means: the kernel's error, or the controller's status.
fn answered(result: i32) -> io::Result<()> {
    match result {
        0 => Ok(()),
        1.. => Err(io::Error::other(Status::from_bits(result as u16).to_string())),
        _ => Err(io::Error::from_raw_os_error(-result)),
    }
}
