//! Multi-part checkpoints: lists that are too long for one record are written before it, in separate records.
//!
//! The segment table grows with the number of segments, and the snapshot list by 53 bytes per volume per
//! snapshot.

use std::collections::BTreeMap;

use crate::format::checkpoint::{HELD_BYTES, SegmentState, SnapshotState, State, VOLUME_BYTES};

impl State {
    /// Splits off the parts to write before this record: all of the segment table except its last `bytes_max`
    /// bytes, and all volumes and snapshots if together they exceed `bytes_max`. Each part's list takes at
    /// most `bytes_max` bytes, unless it has a single element.
    pub fn divide(&mut self, bytes_max: usize) -> Vec<Self> {
        let held: usize = self.snapshots.iter().map(SnapshotState::bytes).sum();
        let lists = self.volumes.len() * VOLUME_BYTES + held;
        let mut parts = if lists > bytes_max { self.take_lists(bytes_max) } else { Vec::new() };
        let mut table = split(std::mem::take(&mut self.segments), bytes_max, SegmentState::bytes);
        self.segments = table.pop().unwrap_or_default();
        parts.extend(table.into_iter().map(|segments| self.part(segments)));
        parts
    }

    /// Moves the volume and snapshot lists out into parts.
    fn take_lists(&mut self, bytes_max: usize) -> Vec<Self> {
        self.lists_apart = true;
        let volumes = split(std::mem::take(&mut self.volumes), bytes_max, |_| VOLUME_BYTES);
        let pieces = std::mem::take(&mut self.snapshots).into_iter();
        let pieces = pieces.flat_map(|snapshot| pieces_of(snapshot, (bytes_max / HELD_BYTES).max(1)));
        let snapshots = split(pieces.collect(), bytes_max, SnapshotState::bytes);
        let volumes = volumes.into_iter().map(|volumes| Self { volumes, ..self.part(Vec::new()) });
        let snapshots = snapshots.into_iter().map(|snapshots| Self { snapshots, ..self.part(Vec::new()) });
        volumes.chain(snapshots).collect()
    }

    /// Returns a part of this checkpoint that contains only `segments`.
    #[must_use]
    pub fn part(&self, segments: Vec<SegmentState>) -> Self {
        Self {
            is_part: true,
            volumes: Vec::new(),
            snapshots: Vec::new(),
            leaving: Vec::new(),
            segments,
            shared: Vec::new(),
            thick: Vec::new(),
            open: Vec::new(),
            earlier: Vec::new(),
            parts: Vec::new(),
            gone: Vec::new(),
            digest: Vec::new(),
            ..*self
        }
    }

    /// Merges `parts` into this record. For each segment, the record's own entry takes precedence over the
    /// parts, and a later part over an earlier one.
    pub fn join(&mut self, mut parts: Vec<Self>) {
        // Otherwise the lists are inline, and those of the base checkpoint among the parts are duplicates.
        if std::mem::take(&mut self.lists_apart) {
            for part in &mut parts {
                self.volumes.append(&mut part.volumes);
                part.snapshots.drain(..).for_each(|snapshot| self.add_piece(snapshot));
            }
        }
        let own = std::mem::take(&mut self.segments);
        let all = parts.into_iter().flat_map(|part| part.segments).chain(own);
        let mut all: BTreeMap<_, _> = all.map(|segment| (segment.id, segment)).collect();
        self.gone.drain(..).for_each(|gone| drop(all.remove(&gone)));
        self.segments = all.into_values().collect();
        self.parts.clear();
    }

    /// Appends `snapshot`, or extends the last snapshot if it has the same number.
    fn add_piece(&mut self, snapshot: SnapshotState) {
        match self.snapshots.last_mut().filter(|last| last.number == snapshot.number) {
            Some(last) => last.volumes.extend(snapshot.volumes),
            None => self.snapshots.push(snapshot),
        }
    }
}

/// Splits `snapshot` into pieces of at most `volumes_max` volumes.
fn pieces_of(snapshot: SnapshotState, volumes_max: usize) -> Vec<SnapshotState> {
    if snapshot.volumes.len() <= volumes_max {
        return vec![snapshot];
    }
    let pieces = snapshot.volumes.chunks(volumes_max);
    pieces.map(|volumes| SnapshotState { volumes: volumes.to_vec(), ..snapshot }).collect()
}

/// Splits `all` into groups of at most `bytes_max` bytes, or of a single element. `bytes` gives an element's
/// size.
fn split<T>(all: Vec<T>, bytes_max: usize, bytes: impl Fn(&T) -> usize) -> Vec<Vec<T>> {
    let (mut parts, mut taken) = (Vec::<Vec<T>>::new(), bytes_max);
    for one in all {
        taken += bytes(&one);
        match parts.last_mut().filter(|_| taken <= bytes_max) {
            Some(part) => part.push(one),
            None => {
                taken = bytes(&one);
                parts.push(vec![one]);
            }
        }
    }
    parts
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::format::checkpoint::tests::sample;
    use crate::format::checkpoint::{HeldState, VolumeState};
    use crate::ids::SegmentId;

    /// Builds a state with `snapshots` snapshots, each of all `volumes` volumes.
    fn crowded(volumes: u32, snapshots: u32) -> State {
        let (volume, held) = (sample().volumes.remove(0), sample().snapshots.remove(0).volumes.remove(0));
        let all = || 1..=volumes;
        let snapshot = |number| SnapshotState {
            number,
            leaving: number == 2,
            volumes: all().map(|volume| HeldState { volume, ..held }).collect(),
        };
        State {
            is_part: false,
            volumes: all().map(|number| VolumeState { number, ..volume }).collect(),
            snapshots: (1..=snapshots).map(snapshot).collect(),
            parts: Vec::new(),
            gone: Vec::new(),
            ..sample()
        }
    }

    #[test]
    fn parts_round_trip() {
        for (volumes, snapshots, bytes_max) in [
            (0, 0, 1),
            (0, 3, 20),
            (1, 1, 1),
            (1, 1, 122),
            (1, 1, 200),
            (9, 40, 300),
            (9, 40, 1000),
            (9, 40, 1 << 20),
        ] {
            let whole = crowded(volumes, snapshots);
            let (mut state, case) = (whole.clone(), format!("{volumes} {snapshots} {bytes_max}"));
            let parts = state.divide(bytes_max);
            let beside = state.part(Vec::new()).encode().len();
            for part in &parts {
                let things = part.volumes.len() + part.snapshots.len() + part.segments.len();
                assert!(part.is_part && (things == 1 || part.encode().len() <= beside + bytes_max), "{case}");
            }
            assert_eq!(
                state.lists_apart,
                (volumes * 69 + snapshots * (9 + 53 * volumes)) as usize > bytes_max,
                "{case}"
            );
            state.join(parts);
            assert_eq!(state, whole, "{case}");
        }
    }

    #[test]
    fn an_incremental_checkpoint_does_not_duplicate_lists() {
        for bytes_max in [300, 1 << 20] {
            let whole = crowded(3, 5);
            let mut base = whole.clone();
            let mut parts = base.divide(bytes_max);
            let mut incrementals = State { segments: Vec::new(), ..base.clone() };
            parts.push(base);
            incrementals.join(parts);
            assert_eq!(incrementals, whole);
        }
    }

    #[test]
    fn the_latest_entry_for_a_segment_wins() {
        let segment = |id, live| SegmentState { id: SegmentId(id), live, ..sample().segments.remove(1) };
        let state = |segments, gone: &[u32]| State {
            segments,
            gone: gone.iter().copied().map(SegmentId).collect(),
            ..sample()
        };
        let mut last = state(vec![segment(2, 30), segment(9, 31)], &[3, 8]);
        last.join(vec![
            state(vec![segment(1, 10), segment(2, 11)], &[]),
            state(vec![segment(1, 20), segment(3, 21), segment(4, 22)], &[]),
        ]);
        assert_eq!(
            last,
            State {
                parts: Vec::new(),
                ..state(vec![segment(1, 20), segment(2, 30), segment(4, 22), segment(9, 31)], &[],)
            }
        );
    }
}
