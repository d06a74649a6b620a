//! Checks that multi-block writes are atomic, for volumes that guarantee it.
//!
//! A write in flight at a crash must be visible in all of its blocks or in none. Blocks that another command
//! modified concurrently or later are excluded.

use std::ops::Range;

use super::Value;

/// The commands in flight and those interrupted by a crash.
#[derive(Clone, Debug, Default)]
pub struct AtomicWrites {
    commands: Vec<Command>,
    next: u64,
    /// Number of units compared with another unit of the same write.
    compared: u64,
}

#[derive(Clone, Debug)]
struct Command {
    number: u64,
    units: Range<u64>,
    /// The value written to every unit outside `holes`, if it is unique to this command.
    value: Option<Value>,
    /// The units that the command zeroes.
    holes: Range<u64>,
    /// The units that no other command can have overwritten.
    exclusive: Vec<u64>,
    /// The node crashed, so the command can have no further effect.
    interrupted: bool,
    /// Whether the command was applied, once a read has revealed it.
    applied: Option<bool>,
}

impl AtomicWrites {
    /// Begins a command that modifies `units` and zeroes `holes` among them. Returns its number.
    pub fn begin(&mut self, units: Range<u64>, value: Option<Value>, holes: Range<u64>) -> u64 {
        let mut exclusive: Vec<u64> = units.clone().collect();
        for other in &mut self.commands {
            if !other.interrupted {
                exclusive.retain(|unit| !other.units.contains(unit));
            }
            other.exclusive.retain(|unit| !units.contains(unit));
        }
        self.commands.retain(|command| !command.interrupted || command.exclusive.len() > 1);
        self.next += 1;
        let (number, interrupted, applied) = (self.next, false, None);
        self.commands.push(Command { number, units, value, holes, exclusive, interrupted, applied });
        number
    }

    /// Records that a command was answered, successfully or not.
    pub fn end(&mut self, number: u64) {
        self.commands.retain(|command| command.number != number || command.interrupted);
    }

    /// Records a crash, which interrupts all commands in flight.
    pub fn node_crashed(&mut self) {
        self.commands.retain(|command| command.value.is_some() && command.exclusive.len() > 1);
        self.commands.iter_mut().for_each(|command| command.interrupted = true);
    }

    /// Records that `unit` holds `value`. Returns the value of a torn write, if this reveals one.
    pub fn observe(&mut self, unit: u64, value: Value) -> Option<Value> {
        let over = self
            .commands
            .iter_mut()
            .filter(|command| command.interrupted && command.exclusive.contains(&unit));
        let mut torn = None;
        for command in over {
            if value == Value::ZERO && command.holes.contains(&unit) {
                // The zeros may predate the command.
                continue;
            }
            let applied = command.value == Some(value);
            self.compared += u64::from(command.applied.is_some());
            if *command.applied.get_or_insert(applied) != applied {
                torn = command.value;
            }
        }
        torn
    }

    /// Returns the number of units compared with another unit of the same write.
    #[must_use]
    pub const fn compared(&self) -> u64 {
        self.compared
    }
}
