/* One segment of the segment table: copies, checkpoints, the sweep, and changes of the node set.

   The segment starts on the devices A and B, each on a node of its own. The node of C can leave the node set and join it
   again. An owner may stop after any step, and a deposed owner may go on for ever. Copies, deletions and commits can arrive
   late, and more than once. Segments do not depend on each other, so one stands for all.

   OWNERS, COPIES, COMMITS, MARKS, LOSSES   the most of each during one execution */
#include "common.pml"

#ifndef OWNERS
#define OWNERS 1
#endif
#ifndef COPIES
#define COPIES 2
#endif
#ifndef COMMITS
#define COMMITS 2
#endif
#ifndef MARKS
#define MARKS 0
#endif
#ifndef LOSSES
#define LOSSES 0
#endif

mtype = {
    list_before_copy, sweep_before_commit, sweep_own_work, sweep_unloaded, lost_reply_is_refusal, no_revision_check,
    deletion_without_creation, deletion_without_fence, adopt_chunk, sweep_last_copy, leave_without_lane, any_mark_counts,
    join_before_deletion, replace_before_seal, older_creation_wins
};
mtype:Membership = { member, leaving, removed, emptied };

#define REPLICAS 2

/* On the devices. The owner numbers each creation of a chunk, by its epoch and a counter; 0 is no chunk. */
byte creation[DEVICES] = { 1, 1, 0 };
byte fence[DEVICES];
byte lost;
#define HOLDERS ((creation[0] -> A : 0) | (creation[1] -> B : 0) | (creation[2] -> C : 0))

/* In Raft. `listed` is the list in the checkpoint that the root names. */
byte epoch;
byte revision;
byte listed = AB;
mtype:Membership membership = member;
byte mark;              /* counts how often C was marked as leaving */
byte released_mark;     /* the mark that the root names */

/* One request of each kind can linger in the network for ever. Its epoch is 0 until then. */
typedef Commit { byte sender; byte number; byte list; byte release };
typedef Deletion { byte sender; byte device; byte chunk; byte lost_then };
typedef Copy { byte sender; byte device; byte chunk };
Commit late_commit;
Deletion late_deletion;
Copy late_copy;

byte copy_count;
byte commit_count;

inline apply_commit(from, new_revision, new_list, new_release) {
    if
    :: from == epoch && (new_revision > revision || PLANTED(no_revision_check)) ->
        /* Raft refuses a device outside the set, but the owner could not take its checkpoint back. */
        REQUIRE(8, !(new_list & C) || membership == member || membership == leaving);
        if
        :: !(new_list & C) || membership == member || membership == leaving ->
            revision = new_revision;
            listed = new_list;
            released_mark = new_release
        :: else
        fi
    :: else
    fi
}

inline apply_deletion(from, target, named, lost_before) {
    if
    :: creation[target] && (creation[target] == named || PLANTED(deletion_without_creation)) &&
       (fence[target] <= from || PLANTED(deletion_without_fence)) ->
        REQUIRE(5, !HAS(listed, target));
        /* An unlisted chunk can be the last copy. That takes a full set of losses after the sweep's decision. */
        REQUIRE(6, !listed || HOLDERS != BIT(target) || COUNT(lost & ~lost_before) >= REPLICAS);
        creation[target] = 0
    :: else
    fi
}

/* The seal of a copy. Until then the copy has a slot of its own, and changes nothing. Any chunk that matches the segment's
   checksum is a source. */
#define CAN_COPY(from, d) (HOLDERS && !HAS(lost, d) && fence[d] <= from)
inline apply_copy(from, target, named) {
    fence[target] = from;
    if
    :: creation[target] && PLANTED(adopt_chunk)
    :: else -> creation[target] = (PLANTED(older_creation_wins) -> named : MAX(creation[target], named))
    fi
}
#define NEW_CREATION my_epoch * 10 + copy_count

/* The target may be listed already: that repairs a damaged chunk in place. */
#define MAY_USE(d) (table && copy_count < COPIES && (BIT(d) != C || !seen_mark))
inline repair(d) {
    if
    :: d_step {
        MAY_USE(d) && CAN_COPY(my_epoch, d) ->
        copy_count++;
        apply_copy(my_epoch, d, NEW_CREATION);
        table = table | BIT(d)
       }
    :: d_step {
        MAY_USE(d) && !late_copy.sender ->
        copy_count++;
        late_copy.chunk = NEW_CREATION;
        late_copy.sender = my_epoch;
        late_copy.device = d;
        table = table | (PLANTED(list_before_copy) -> BIT(d) : 0)
       }
    :: d_step { HAS(table, d) && COUNT(table) > REPLICAS -> table = table & ~BIT(d) }
    fi
}

#define KEPT ((PLANTED(sweep_before_commit) -> 0 : committed) | proposed | (PLANTED(sweep_own_work) -> 0 : table))
#define IS_REDUNDANT (!committed || COUNT(committed & HOLDERS) >= REPLICAS || PLANTED(sweep_last_copy))
#define IS_GARBAGE(d) (creation[d] && !HAS(KEPT, d) && IS_REDUNDANT)
inline sweep(d) {
    if
    :: d_step { IS_GARBAGE(d) -> apply_deletion(my_epoch, d, creation[d], lost) }
    :: d_step {
        IS_GARBAGE(d) && !late_deletion.sender ->
        late_deletion.sender = my_epoch;
        late_deletion.device = d;
        late_deletion.chunk = creation[d];
        late_deletion.lost_then = lost
       }
    fi
}

inline forget_proposal() { proposal = 0; proposed = 0; proposed_release = 0 }

active [OWNERS] proctype owner() {
    byte my_epoch;
    byte table;             /* the list in memory, with the targets of copies that are about to be confirmed */
    byte committed;         /* the list that this owner knows to be committed */
    byte proposal;          /* the revision of the checkpoint in progress, or 0 */
    byte proposed;
    byte proposed_release;
    byte seen_mark;         /* the mark of C in this owner's copy of the control state, which lags; 0 for a member */

    d_step {
        _pid == epoch ->
        epoch++;
        my_epoch = epoch;
        committed = (PLANTED(sweep_unloaded) -> 0 : listed);
        table = committed;
        seen_mark = (membership == member -> 0 : mark)
    }
    do
    :: repair(0) :: repair(1) :: repair(2)
    :: sweep(0) :: sweep(1) :: sweep(2)
    :: d_step { table -> table = 0 }        /* the segment has no live data any more */
    :: d_step { MARKS -> seen_mark = (membership == member -> 0 : mark) }
    :: d_step {
        !proposal && commit_count < COMMITS ->
        commit_count++;
        proposal = commit_count;
        proposed = table;
        proposed_release = (table & C -> 0 : seen_mark)
       }
    :: d_step { proposal -> apply_commit(my_epoch, proposal, proposed, proposed_release) }
    :: d_step {
        proposal && !late_commit.sender ->
        late_commit.sender = my_epoch;
        late_commit.number = proposal;
        late_commit.list = proposed;
        late_commit.release = proposed_release
       }
    :: d_step { proposal && revision == proposal -> committed = proposed; forget_proposal() }
    :: d_step { proposal && PLANTED(lost_reply_is_refusal) -> forget_proposal() }
    od
}

active proctype network() {
    do
    :: d_step { late_commit.sender -> apply_commit(late_commit.sender, late_commit.number, late_commit.list, late_commit.release) }
    :: d_step {
        late_deletion.sender ->
        apply_deletion(late_deletion.sender, late_deletion.device, late_deletion.chunk, late_deletion.lost_then)
       }
    :: d_step {
        late_copy.sender && CAN_COPY(late_copy.sender, late_copy.device) ->
        apply_copy(late_copy.sender, late_copy.device, late_copy.chunk)
       }
    :: d_step { late_copy.sender && PLANTED(replace_before_seal) -> creation[late_copy.device] = 0 }
    od
}

bool must_delete;       /* the node of C has seen its removal, and has yet to delete its chunks */

active proctype planner() {
    do
    :: d_step { membership == member && mark < MARKS -> mark++; membership = leaving }
    :: d_step { membership == leaving -> membership = member }
    :: d_step {
        membership == leaving &&
        (released_mark == mark || (PLANTED(any_mark_counts) && released_mark) || (PLANTED(leave_without_lane) && !(listed & C))) ->
        membership = removed;
        must_delete = true
       }
    :: d_step { must_delete -> REQUIRE(5, !(listed & C)); creation[2] = 0; must_delete = false }
    :: d_step { membership == removed && (!must_delete || PLANTED(join_before_deletion)) -> membership = emptied }
    :: d_step { membership == emptied -> membership = member }
    od
}

inline lose(d) { d_step { COUNT(lost) < LOSSES -> lost = lost | BIT(d); creation[d] = 0 } }

active proctype faults() {
    do
    :: lose(0) :: lose(1) :: lose(2)
    od
}

active proctype checker() {
    do
    :: d_step {
        listed ->
        REQUIRE(1, IS_SUBSET(listed, HOLDERS | lost));
        REQUIRE(6, COUNT(lost) >= REPLICAS || (listed & HOLDERS))
       }
    od
}
