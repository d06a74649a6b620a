//! Limits of the data path that new requests must respect.

use crate::{Action, ApiErrorKind, Reason, State};

/// Maximum number of SCSI target ports of a cluster. Reservations identify ports by a 16-bit relative
/// identifier.
const TARGET_PORTS_MAX: usize = u16::MAX as usize;

impl State {
    /// Refuses an action whose result the data path could not serve.
    pub fn admit(&self, action: &Action) -> Result<(), Reason> {
        match action {
            Action::CreateTarget(_) => check_ports(self.targets.len() + 1, self.portals.len()),
            _ => Ok(()),
        }
    }
}

fn check_ports(targets: usize, portals: usize) -> Result<(), Reason> {
    if targets * portals <= TARGET_PORTS_MAX {
        return Ok(());
    }
    let cause =
        format!("{targets} targets on {portals} iSCSI portals need more than {TARGET_PORTS_MAX} SCSI ports");
    Err(Reason::new(ApiErrorKind::Limit, cause)
        .hint("attach the volumes to an existing target, or delete one"))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::testing::*;

    #[test]
    fn create_target_fails_when_port_ids_are_exhausted() {
        let mut state = State::default();
        // Three targets fill the range exactly.
        let portals = (1..=u16::MAX / 3).map(|tag| (tag, ([127, 0, 0, 1], tag).into())).collect();
        run(&mut state, ["a", "b"].map(|target| Action::CreateTarget(new_target(target))));
        let create = Action::CreateTarget(new_target("d"));
        assert_eq!(State { portals: Clone::clone(&portals), ..state.clone() }.admit(&create), Ok(()));
        run(&mut state, [Action::CreateTarget(new_target("c"))]);
        assert_eq!(State { portals, ..state }.admit(&create).unwrap_err().kind, ApiErrorKind::Limit);
    }
}
