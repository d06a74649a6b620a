//! Writes of several blocks that happen as a whole or not at all, where a volume promises that.
//!
//! Whether one happened that was under way when its node died shows in all of its blocks alike, but for those that another
//! command touched meanwhile or since.

use std::ops::Range;

use super::Value;

/// The commands under way, and those that a crash has ended.
#[derive(Clone, Debug, Default)]
pub struct AtomicWrites {
    commands: Vec<Command>,
    next: u64,
    /// Units that were held against another of their write.
    compared: u64,
}

#[derive(Clone, Debug)]
struct Command {
    number: u64,
    units: Range<u64>,
    /// What it writes, if that is the same stamp everywhere but for holes, and nobody else's.
    value: Option<Value>,
    /// The units among these that it makes zero.
    holes: Range<u64>,
    /// The units that no other command may have changed after it.
    exclusive: Vec<u64>,
    /// Its node has died: nothing of it happens any more.
    interrupted: bool,
    /// Whether it happened, once a unit has told.
    applied: Option<bool>,
}

impl AtomicWrites {
    /// A command that changes `units` begins, and makes `holes` among them zero. Its number.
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

    /// A command was answered, however.
    pub fn end(&mut self, number: u64) {
        self.commands.retain(|command| command.number != number || command.interrupted);
    }

    /// The node died.
    pub fn node_crashed(&mut self) {
        self.commands.retain(|command| command.value.is_some() && command.exclusive.len() > 1);
        self.commands.iter_mut().for_each(|command| command.interrupted = true);
    }

    /// `unit` holds `value`. Gives the write that happened in part, if this shows one.
    pub fn observe(&mut self, unit: u64, value: Value) -> Option<Value> {
        let over = self
            .commands
            .iter_mut()
            .filter(|command| command.interrupted && command.exclusive.contains(&unit));
        let mut torn = None;
        for command in over {
            if value == Value::ZERO && command.holes.contains(&unit) {
                // That may have been there before.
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

    /// How many units were held against another of their write.
    #[must_use]
    pub const fn compared(&self) -> u64 {
        self.compared
    }
}
