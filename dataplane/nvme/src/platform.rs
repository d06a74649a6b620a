//! The driver's interface to the hardware: registers, DMA memory, and a way to disable DMA.

/// A memory range that is contiguous in the controller's bus address space.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct DmaRun {
    /// The bus address of its first byte.
    pub bus: u64,
    /// Its length in bytes.
    pub len: usize,
}

/// Access to a controller's registers and *control memory*: the rings and lists shared with the controller.
///
/// Control memory is one span of whole pages, addressed by byte offset. Its bus addresses
/// ([`Self::control_bus`]) must be contiguous within and across pages, because rings are contiguous. The
/// controller may change any byte at any time, so every load makes a copy that is parsed once.
pub trait Platform {
    /// Reads the 32-bit register at offset `at` (a multiple of 4). A removed controller returns all ones.
    fn read_register(&mut self, at: u32) -> u32;

    /// Writes the 32-bit register at offset `at`. Earlier stores become visible to the controller first.
    fn write_register(&mut self, at: u32, value: u32);

    /// Returns the size of the register space in bytes, including doorbells.
    fn register_bytes(&self) -> u32;

    /// Returns the size of control memory in bytes.
    fn control_bytes(&self) -> usize;

    /// Returns the bus address of offset `at` in control memory.
    fn control_bus(&self, at: usize) -> u64;

    /// Copies bytes out of control memory.
    fn load(&mut self, at: usize, out: &mut [u8]);

    /// Reads the little-endian 32-bit value at `at` (a multiple of 4) with acquire ordering.
    fn load_u32(&mut self, at: usize) -> u32;

    /// Copies bytes into control memory.
    fn store(&mut self, at: usize, bytes: &[u8]);

    /// Orders all earlier stores before all later stores and loads, as shadow doorbells require.
    fn barrier(&mut self);

    /// Permanently disables the controller's access to memory. Returns true if that is guaranteed; otherwise
    /// the controller owns its buffers until the process exits.
    fn disable_dma(&mut self) -> bool;
}
