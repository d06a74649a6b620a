//! Splits a block range into commands that respect the size limit and the optimal I/O boundary.

/// A part of a range, in blocks.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Piece {
    /// Its first block.
    pub lba: u64,
    /// Its length; at least 1.
    pub blocks: u32,
}

/// An iterator over the pieces of a range, in ascending order.
#[derive(Clone, Debug)]
pub struct Pieces {
    at: u64,
    end: u64,
    piece_max: u64,
    boundary: u64,
}

/// Splits `blocks` blocks starting at `lba` into pieces of at most `piece_max` blocks (0 counts as 1) that
/// cross no multiple of `boundary` blocks (0 for none). A range whose end overflows is truncated at
/// `u64::MAX`.
#[must_use]
pub fn pieces(lba: u64, blocks: u64, piece_max: u32, boundary: u32) -> Pieces {
    let piece_max = u64::from(piece_max.max(1));
    // Ignore a boundary below 1/8 of the command size: it would only multiply the commands.
    let boundary = if u64::from(boundary) * 8 < piece_max { 0 } else { u64::from(boundary) };
    Pieces { at: lba, end: lba.saturating_add(blocks), piece_max, boundary }
}

impl Iterator for Pieces {
    type Item = Piece;

    fn next(&mut self) -> Option<Piece> {
        let left = self.end - self.at;
        if left == 0 {
            return None;
        }
        let to_boundary = if self.boundary == 0 { u64::MAX } else { self.boundary - self.at % self.boundary };
        let blocks = left.min(self.piece_max).min(to_boundary);
        let piece = Piece { lba: self.at, blocks: blocks as u32 };
        self.at += blocks;
        Some(piece)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn split(lba: u64, blocks: u64, piece_max: u32, boundary: u32) -> Vec<(u64, u32)> {
        pieces(lba, blocks, piece_max, boundary).map(|piece| (piece.lba, piece.blocks)).collect()
    }

    #[test]
    fn pieces_respect_both_limits_and_cover_the_range() {
        assert_eq!(split(0, 0, 8, 0), []);
        assert_eq!(split(5, 20, 8, 0), [(5, 8), (13, 8), (21, 4)]);
        assert_eq!(split(5, 20, 64, 8), [(5, 3), (8, 8), (16, 8), (24, 1)]);
        assert_eq!(split(5, 20, 65, 8), [(5, 20)], "a boundary this small is ignored");
        assert_eq!(split(u64::MAX - 2, 9, 1, 0).len(), 2);
        for boundary in 0..20 {
            for piece_max in 0..20 {
                let mut at = 3;
                for (lba, blocks) in split(3, 50, piece_max, boundary) {
                    assert!(lba == at && blocks >= 1 && blocks <= piece_max.max(1));
                    at += u64::from(blocks);
                }
                assert_eq!(at, 53);
            }
        }
    }
}
