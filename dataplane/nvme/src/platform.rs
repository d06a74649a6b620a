//! What a driver is given of the machine: registers, memory that the controller reaches, and a way to cut it off.

/// A run of memory that the controller reaches under consecutive bus addresses.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Run {
    /// The bus address of its first byte.
    pub bus: u64,
    /// Its length in bytes.
    pub len: usize,
}

/// A controller's registers, and the *control memory*: the rings and lists that host and controller share.
///
/// Control memory is one span of bytes, counted from 0, a whole number of pages. Each page has consecutive bus
/// addresses; [`Self::control_bus`] of neighbouring pages must follow each other, too, since rings are contiguous.
/// The controller may change any byte of it at any time, so every load is a copy that is looked at once.
pub trait Platform {
    /// Reads the 32-bit register at offset `at` (a multiple of 4). All ones where the controller is gone.
    fn register(&mut self, at: u32) -> u32;

    /// Writes the 32-bit register at offset `at`; stores before it are visible to the controller first.
    fn set_register(&mut self, at: u32, value: u32);

    /// How many bytes of registers there are, doorbells included.
    fn register_bytes(&self) -> u32;

    /// The length of control memory in bytes.
    fn control_bytes(&self) -> usize;

    /// The bus address of byte `at` of control memory.
    fn control_bus(&self, at: usize) -> u64;

    /// Copies bytes out of control memory.
    fn load(&mut self, at: usize, out: &mut [u8]);

    /// Reads the 32 bits at `at` (a multiple of 4), little-endian; what is loaded after it is at least as new.
    fn load_u32(&mut self, at: usize) -> u32;

    /// Copies bytes into control memory.
    fn store(&mut self, at: usize, bytes: &[u8]);

    /// Orders all stores before it before all stores and loads after it (shadow doorbells need that).
    fn barrier(&mut self);

    /// Takes away the controller's way to memory, for good. `true` once that is certain; else what it was given
    /// stays its own until the process ends.
    fn disable_dma(&mut self) -> bool;
}
