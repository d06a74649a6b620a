//! The rule by which projects share a limited resource.
//!
//! A project may take more only while it holds less than what remains free. It thus gets half of what the others have
//! left. Nothing is reserved or taken back, and a holder outside all projects may take all that
//! is free. `docs/security/threat-model.md` lists the resources.

use std::num::NonZeroU16;

/// Identifies a project in the data path, which sees no names of projects. It is the same on all nodes.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct ProjectNumber(NonZeroU16);

impl ProjectNumber {
    /// The highest number, and so the maximum number of projects.
    pub const MAX: u16 = 1024;

    /// Returns `None` unless `number` is from 1 to [`Self::MAX`].
    #[must_use]
    pub fn new(number: u16) -> Option<Self> {
        NonZeroU16::new(number).filter(|number| number.get() <= Self::MAX).map(Self)
    }

    /// Returns the number, from 1 to [`Self::MAX`].
    #[must_use]
    pub const fn get(self) -> u16 {
        self.0.get()
    }
}

/// Returns true if a project that has `held` units of a resource may take `added` of the `free` ones, one after another.
#[must_use]
pub const fn fits(held: usize, added: usize, free: usize) -> bool {
    // Before the last unit, the project has `held + added - 1`, and `free - added + 1` are free.
    added == 0 || held.saturating_add(added.saturating_mul(2)) - 1 <= free
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_greedy_project_gets_half_of_what_the_others_leave() {
        let mut free = 100;
        let shares = [(); 8].map(|()| {
            let held = (0..).find(|held| !fits(*held, 1, free - held)).unwrap();
            assert!(fits(0, held, free) && !fits(0, held + 1, free), "one step equals many");
            free -= held;
            held
        });
        assert_eq!(shares, [50, 25, 13, 6, 3, 2, 1, 0]);
        assert!(fits(usize::MAX, 0, 0) && !fits(usize::MAX, usize::MAX, 1 << 40));
    }
}
