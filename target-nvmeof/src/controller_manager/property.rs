//! Properties (Base, section 3.1.3) and the controller state machine driven by CC (Base, section 3.5).
//!
//! ```text
//!               EN = 1, fields valid             SHN != 0
//!   Disabled ------------------------> Ready ---------------> ShutDown
//!    ^    \                              |                       |
//!    |     +--- EN = 1, invalid ------> Failed                   |
//!    +------------- EN = 0 <-------------+-----------------------+
//! ```
//!
//! Setting SHN together with EN = 0 also shuts the controller down.

use crate::wire::fabrics::property;
use crate::wire::{Sqe, Status};

use super::response::{Outcome, Response};

/// VS: 1.4.
pub(super) const VERSION: u32 = 0x0001_0400;

/// CC bits (Base, section 3.1.3.5).
mod cc {
    pub const ENABLE: u32 = 1;
    pub const COMMAND_SETS: u32 = 7 << 4;
    pub const PAGE_SIZE: u32 = 0xF << 7;
    pub const ARBITRATION: u32 = 7 << 11;
    pub const SHUTDOWN: u32 = 3 << 14;
    /// IOSQES and IOCQES: 2^6 and 2^4 bytes.
    pub const ENTRY_SIZES: u32 = 0xFF << 16;
    pub const ENTRY_SIZES_REQUIRED: u32 = 6 << 16 | 4 << 20;
}

/// CSTS bits (Base, section 3.1.3.6).
mod csts {
    pub const READY: u32 = 1;
    pub const FATAL: u32 = 1 << 1;
    pub const SHUTDOWN_COMPLETE: u32 = 2 << 2;
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum State {
    Disabled,
    Ready,
    Failed,
    ShutDown,
}

/// The state transition caused by a write to CC.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Change {
    None,
    Enabled,
    ShutDown,
    Reset,
}

/// CC and CSTS of one controller.
#[derive(Debug)]
pub(super) struct Properties {
    configuration: u32,
    state: State,
    discovery: bool,
}

impl Properties {
    pub fn new(discovery: bool) -> Self {
        Self { configuration: 0, state: State::Disabled, discovery }
    }

    /// Executes Property Get (Base, section 6.5). I/O queues may have `queue_entries` entries. `is_draining` is
    /// true while commands from before a reset may still take effect, which RDY = 0 would deny.
    pub fn get(&self, sqe: &Sqe, queue_entries: u16, is_draining: bool) -> Outcome {
        let command = sqe.as_property();
        let value = match (command.attributes & 7, command.offset.get()) {
            (1, property::CAPABILITIES) => capabilities(queue_entries),
            (0, property::VERSION) => u64::from(VERSION),
            (0, property::CONFIGURATION) => u64::from(self.configuration),
            (0, property::STATUS) => u64::from(self.status() | if is_draining { csts::READY } else { 0 }),
            _ => return Err(Status::INVALID_FIELD),
        };
        Ok(Response { dw0: value as u32, dw1: (value >> 32) as u32, data: None }.into())
    }

    /// Executes Property Set (Base, section 6.6). Only CC is writable.
    pub fn set(&mut self, sqe: &Sqe) -> Result<Change, Status> {
        let command = sqe.as_property();
        if command.attributes & 7 != 0 || command.offset.get() != property::CONFIGURATION {
            return Err(Status::INVALID_FIELD);
        }
        Ok(self.configure(command.value.get() as u32))
    }

    /// Returns CSTS. Unused bits are always zero, so the value never looks like a removed device (all ones).
    fn status(&self) -> u32 {
        match self.state {
            State::Disabled => 0,
            State::Ready => csts::READY,
            State::Failed => csts::FATAL,
            State::ShutDown => csts::SHUTDOWN_COMPLETE | self.configuration & cc::ENABLE,
        }
    }

    /// Writes CC.
    fn configure(&mut self, value: u32) -> Change {
        self.configuration = value;
        let enable = value & cc::ENABLE != 0;
        let shutdown = value & cc::SHUTDOWN != 0;
        match (self.state, enable) {
            (State::Disabled, true) if !self.is_valid_configuration(value) => {
                self.state = State::Failed;
                Change::None
            }
            (State::Disabled, true) => {
                self.state = State::Ready;
                Change::Enabled
            }
            (State::Ready | State::Failed, true) if shutdown => {
                self.state = State::ShutDown;
                Change::ShutDown
            }
            (State::Ready | State::Failed | State::ShutDown, true) => Change::None,
            (before, false) => {
                self.state = if shutdown { State::ShutDown } else { State::Disabled };
                if before == State::Disabled { Change::None } else { Change::Reset }
            }
        }
    }

    fn is_valid_configuration(&self, value: u32) -> bool {
        // Discovery controllers have no I/O queues, so IOSQES and IOCQES do not apply.
        let entry_sizes = self.discovery || value & cc::ENTRY_SIZES == cc::ENTRY_SIZES_REQUIRED;
        entry_sizes && value & (cc::COMMAND_SETS | cc::PAGE_SIZE | cc::ARBITRATION) == 0
    }
}

/// Returns CAP (Base, section 3.1.3.1).
fn capabilities(queue_entries: u16) -> u64 {
    let mqes = u64::from(queue_entries - 1);
    let contiguous_queues = 1 << 16;
    let timeout_500_ms = 15 << 24;
    let nvm_command_set = 1 << 37;
    mqes | contiguous_queues | timeout_500_ms | nvm_command_set
}
