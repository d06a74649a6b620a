//! Passive memory and registers, for unit tests and fuzzing.

use crate::PAGE_BYTES;
use crate::platform::Platform;

/// A platform without a controller.
#[derive(Clone, Debug)]
pub struct MockPlatform {
    memory: Vec<u8>,
    /// All register writes in order, as (offset, value).
    pub writes: Vec<(u32, u32)>,
    /// Register values, indexed by offset / 4. Registers past the end read as 0.
    pub registers: Vec<u32>,
}

/// The bus address of control memory.
const BUS: u64 = 0x7000_0000;

impl MockPlatform {
    /// Creates a platform with `pages` pages of control memory.
    #[must_use]
    pub fn new(pages: usize) -> Self {
        Self { memory: vec![0; pages * PAGE_BYTES], writes: Vec::new(), registers: vec![0; 16] }
    }
}

impl Platform for MockPlatform {
    fn read_register(&mut self, at: u32) -> u32 {
        self.registers.get(at as usize / 4).copied().unwrap_or(0)
    }

    fn write_register(&mut self, at: u32, value: u32) {
        self.writes.push((at, value));
        if let Some(register) = self.registers.get_mut(at as usize / 4) {
            *register = value;
        }
    }

    fn register_bytes(&self) -> u32 {
        0x4000
    }

    fn control_bytes(&self) -> usize {
        self.memory.len()
    }

    fn control_bus(&self, at: usize) -> u64 {
        BUS + at as u64
    }

    fn load(&mut self, at: usize, out: &mut [u8]) {
        out.copy_from_slice(&self.memory[at..at + out.len()]);
    }

    fn load_u32(&mut self, at: usize) -> u32 {
        u32::from_le_bytes(self.memory[at..at + 4].try_into().expect("4 bytes"))
    }

    fn store(&mut self, at: usize, bytes: &[u8]) {
        self.memory[at..at + bytes.len()].copy_from_slice(bytes);
    }

    fn barrier(&mut self) {}

    fn disable_dma(&mut self) -> bool {
        true
    }
}
