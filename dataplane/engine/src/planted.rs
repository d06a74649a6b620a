//! Deliberate bugs of lanes, with which tests prove that their checks work.

ashlar_env::planted_bugs! {
    /// Deliberate bugs that the tests must detect.
    pub struct Planted {
        /// Deletes chunks before the checkpoint that frees them is durable.
        delete_early,
        /// Makes compaction treat blocks that only snapshots reference as dead.
        ignore_snapshots,
        /// Skips checksum verification on reads.
        skip_checksums,
        /// Makes compaction treat blocks that only reflinks reference as dead.
        ignore_reflinks,
        /// Lets a collection free the blocks that the block store has granted since its start.
        ignore_grants,
        /// Reports a lane's references without waiting for the writes that already have grants.
        ignore_pending_grants,
        /// Makes deduplication and defragmentation replace blocks that have been overwritten since they were read.
        replace_blindly,
        /// Releases the range lock of a dropped operation while its log records are still in flight.
        unlock_early,
        /// Makes a checkpoint record a log position beyond the operations that it includes.
        position_ahead,
        /// Reports a leaving store as vacated before its chunks have been moved.
        vacate_early,
        /// Deletes the chunk that a copy has replaced, before a checkpoint with the new list is committed.
        sweep_before_commit,
        /// Treats the chunk lists of a checkpoint as committed although the coordinator has not confirmed that.
        lists_without_commit,
        /// Lists a copy before its contents have been written.
        list_before_copy,
        /// Deletes an unlisted chunk although no listed one of its segment can be reached.
        sweep_last_copy,
        /// Deletes the replicas of encoded segments although their parity shards are not sealed.
        free_before_parity,
        /// Repairs a replica from another whose data does not match its checksums.
        repair_from_corrupt,
        /// Seals and lists a copy although the node that has pulled it found it corrupt.
        ignore_corrupt_pull,
        /// Derives the log of a recovered lane from whichever replicas respond.
        open_stale_replica,
        /// Derives the secrets of segments from the lane's key, which follows from the UUID of a volume.
        predictable_secrets,
        /// Gives a new lane the checksum seed 0, for which a host can find blocks with equal checksums.
        unseeded_checksums,
    }
}
