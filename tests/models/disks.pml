/* Recovery from the disks: markers, checkpoints and the sweep, and the loss of the control state in any state.

   Each record has a segment of its own, as if the log rolled after each, so the sweep can free any part of a run. A record
   has one write or one marker. A run has one record in flight, except for its tail and its first marker. log.pml shows that
   a takeover is safe against a deposed owner, so here an owner stops when the next one starts. Its requests still arrive.

   OWNERS, RUNS, CHECKPOINTS, RECORDS   the most of each during one execution
   FAULTS                               1 if a recovery may find any one record unreadable */
#include "common.pml"

#ifndef OWNERS
#define OWNERS 2
#endif
#ifndef RUNS
#define RUNS 2
#endif
#ifndef CHECKPOINTS
#define CHECKPOINTS 1
#endif
#ifndef FAULTS
#define FAULTS 0
#endif
#ifndef RECORDS
#define RECORDS 4
#endif

mtype = {
    checkpoint_without_marker, commit_before_marker, sweep_before_switch, sweep_marked_checkpoint, marker_without_tail,
    switch_names_old_root, too_few_nodes, state_copy_wins, ignore_newer_run, commit_recovered_marker, end_with_new_root
};

#define NONE 255

/* What Raft stores for a lane. A marker contains the same. */
typedef LaneRecord {
    byte version;       /* stands for the epoch and the revision */
    byte root;          /* the checkpoint; 0 is the empty lane */
    byte closed;        /* the records of the ended runs, from the root's position on */
    byte open = NONE;   /* the open run */
    byte start          /* the first record of the open run that is replayed */
};

typedef Record {
    byte of_run;
    byte write;         /* a set with one write, or 0 in a marker */
    LaneRecord marker;
    byte tail;          /* the records that precede a run's first marker */
    bool is_proof;      /* it was sent after its run was committed, and all earlier records were acknowledged */
    byte stored_on;
    byte in_flight_to
};

Record records[RECORDS];
byte record_count;
byte run_devices[RUNS];
byte run_version[RUNS];
byte run_count;

/* A checkpoint stands for all chunks that only it lists. They are complete before any marker names the checkpoint. */
byte contents[CHECKPOINTS + 1];
byte checkpoint_count;
byte swept_checkpoints;

LaneRecord raft;
bool is_in_doubt;       /* the control state was lost, and no owner has committed a run since */
LaneRecord state_copy;  /* in the devices' copy of the control state, which lags */
byte version_last;
byte acknowledged;      /* a set of writes */

/* The owner. */
mtype:Phase = { stopped, switching, writing };
mtype:Phase phase = stopped;
byte owner_count = 1;
LaneRecord wanted;      /* the lane record of the next commit */
bool has_switched;
bool is_marked;         /* `wanted` is in an acknowledged marker */
byte applied;           /* the writes in the owner's maps */
byte pending = NONE;    /* the record in flight */
byte tail_write;
byte tail_start;
byte barrier = NONE;    /* the position of the checkpoint in progress */

hidden byte i, absent, best, found, is_refused, visible, newest, damaged, has_proof;
hidden LaneRecord chosen;

inline assign(to, from) {
    to.version = from.version; to.root = from.root; to.closed = from.closed; to.open = from.open; to.start = from.start
}

inline send(new_write) {
    pending = record_count;
    record_count++;
    records[pending].of_run = wanted.open;
    records[pending].write = new_write;
    records[pending].is_proof = phase == writing;
    records[pending].in_flight_to = run_devices[wanted.open]
}

inline next_version() { version_last++; wanted.version = version_last }

inline send_marker() { send(0); next_version(); assign(records[pending].marker, wanted) }

#define IS_IN_OPEN_RUN(lane, n) (n < record_count && records[n].of_run == lane.open && n >= lane.start)
#define LISTS(lane, n) (HAS(lane.closed, n) || IS_IN_OPEN_RUN(lane, n))
#define IS_ON_ALL(n) (records[n].stored_on == run_devices[records[n].of_run])

/* Replays `lane` from the `visible` records. Sets `found` to its writes, and `newest` to the last record of its open run. */
inline replay(lane) {
    found = contents[lane.root];
    is_refused = HAS(swept_checkpoints, lane.root) || !IS_SUBSET(lane.closed, visible);
    newest = NONE;
    for (i : 0 .. RECORDS - 1) {
        if
        :: HAS(lane.closed, i) -> found = found | records[i].write
        :: IS_IN_OPEN_RUN(lane, i) && HAS(visible, i) && (i == lane.start || newest == i - 1) ->
            found = found | records[i].write;
            newest = i
        :: else -> is_refused = is_refused || (IS_IN_OPEN_RUN(lane, i) && HAS(visible, i))
        fi
    }
}

/* Chooses and replays a lane record without the control state, the devices `absent` and the record `damaged`. */
inline recover() {
    assign(chosen, state_copy);
    visible = 0;
    for (best : 0 .. RECORDS - 1) {
        visible = visible | ((records[best].stored_on & ~absent) && best != damaged -> BIT(best) : 0);
        if
        :: HAS(visible, best) && records[best].marker.version > chosen.version &&
           (IS_SUBSET(records[best].tail, visible) || PLANTED(marker_without_tail)) &&
           !(PLANTED(state_copy_wins) && state_copy.version) ->
            assign(chosen, records[best].marker)
        :: else
        fi
    }
    replay(chosen);
    has_proof = false;
    for (i : 0 .. RECORDS - 1) {
        if
        :: HAS(visible, i) && records[i].is_proof ->
            has_proof = has_proof || i > damaged;
            is_refused = is_refused || (run_version[records[i].of_run] > chosen.version && !PLANTED(ignore_newer_run))
        :: else
        fi
    }
}

/* Ends the open run of `wanted` before the record `first`, which becomes the tail. A marker in the tail is dropped. */
inline stop_run(first) {
    for (i : 0 .. RECORDS - 1) {
        wanted.closed = wanted.closed | (IS_IN_OPEN_RUN(wanted, i) && i < first -> BIT(i) : 0)
    }
    tail_start = first;
    tail_write = (first == NONE -> 0 : records[first].write);
    wanted.open = NONE;
    wanted.start = 0;
    pending = NONE;
    is_marked = false;
    phase = stopped
}

inline begin_run(devices) {
    d_step {
        phase != writing && run_count < RUNS && record_count + (tail_write != 0) < RECORDS && (run_count > 0 || devices == AB) ->
        run_devices[run_count] = devices;
        wanted.open = run_count;
        wanted.start = record_count;
        run_count++;
        if
        :: tail_write -> send(tail_write); records[record_count].tail = BIT(pending)
        :: else
        fi;
        send_marker();
        run_version[wanted.open] = wanted.version;
        records[pending].marker.root = (PLANTED(switch_names_old_root) -> raft.root : wanted.root);
        phase = switching
    }
}

inline open_lane(fenced) {
    owner_count++;
    for (i : 0 .. RECORDS - 1) { records[i].in_flight_to = records[i].in_flight_to & ~fenced }
    applied = found;
    has_switched = false;
    barrier = NONE;
    /* A run's first marker does not prove that the tail before it was acknowledged. */
    newest = (newest != NONE && records[newest].tail -> newest - 1 : newest);
    stop_run(newest)
}

inline take_over(device) {
    d_step {
        owner_count < OWNERS && !is_in_doubt && (raft.open == NONE || (run_devices[raft.open] & device)) ->
        visible = 0;
        for (i : 0 .. RECORDS - 1) {
            visible = visible | (records[i].stored_on & (HAS(raft.closed, i) -> ABC : device) -> BIT(i) : 0)
        }
        replay(raft);
        REQUIRE(6, !is_refused && IS_SUBSET(acknowledged, found));
        assign(wanted, raft);
        open_lane(device)
    }
}

inline take_over_from_disks(present) {
    d_step {
        owner_count < OWNERS ->
        absent = ABC & ~present;
        damaged = RECORDS;
        recover();
        assign(wanted, chosen);
        assign(raft, chosen);
        is_in_doubt = !PLANTED(commit_recovered_marker);
        open_lane(present)
    }
}

#define MAY_SEND (phase == writing && pending == NONE && record_count < RECORDS)

active proctype owner() {
    do
    :: begin_run(AB) :: begin_run(AC) :: begin_run(BC)
    :: d_step {
        phase == switching && IS_ON_ALL(wanted.start) && IS_ON_ALL(pending) ->
        assign(raft, wanted);
        applied = applied | tail_write;
        acknowledged = acknowledged | applied;
        tail_write = 0;
        pending = NONE;
        tail_start = 0;
        has_switched = true;
        is_in_doubt = false;
        phase = writing
       }
    :: d_step { MAY_SEND -> found = BIT(record_count); send(found) }
    :: d_step {
        phase == writing && pending != NONE && IS_ON_ALL(pending) ->
        applied = applied | records[pending].write;
        acknowledged = acknowledged | applied;
        is_marked = is_marked || !records[pending].write;
        pending = NONE
       }
    :: d_step {
        MAY_SEND && checkpoint_count < CHECKPOINTS && barrier == NONE && wanted.root == raft.root ->
        checkpoint_count++;
        contents[checkpoint_count] = applied;
        barrier = record_count
       }
    /* Writes and switches may lie between the barrier and the marker. */
    :: d_step {
        MAY_SEND && barrier != NONE ->
        wanted.root = checkpoint_count;
        wanted.closed = wanted.closed & ~(BIT(barrier) - 1);
        wanted.start = MAX(wanted.start, barrier);
        barrier = NONE;
        is_marked = PLANTED(checkpoint_without_marker) || PLANTED(commit_before_marker);
        if
        :: PLANTED(checkpoint_without_marker) -> next_version()
        :: else -> send_marker()
        fi
       }
    :: d_step { is_marked -> assign(raft, wanted); is_marked = false }
    :: d_step { phase == writing -> stop_run(pending) }
    /* End the run without a successor. No marker can say so, and therefore this commit keeps the committed root. */
    :: d_step {
        phase != writing && has_switched && raft.open != NONE ->
        wanted.open = NONE;
        wanted.start = 0;
        next_version();
        for (i : 0 .. RECORDS - 1) { raft.closed = raft.closed | (IS_IN_OPEN_RUN(raft, i) && i < tail_start -> BIT(i) : 0) }
        raft.open = NONE;
        raft.start = 0;
        raft.version = wanted.version;
        if
        :: PLANTED(end_with_new_root) -> assign(raft, wanted)
        :: else
        fi;
        tail_write = 0;
        pending = NONE;
        phase = stopped
       }
    :: take_over(A) :: take_over(B) :: take_over(C)
    :: take_over_from_disks(AB) :: take_over_from_disks(AC) :: take_over_from_disks(BC)
    :: d_step { !state_copy.version && !is_in_doubt -> assign(state_copy, raft) }
    /* Until an owner has committed a run, a marker of its predecessor is the newest, and may name any checkpoint. An owner
       that has fenced and read all devices knows whether one does. */
    :: d_step {
        is_refused = is_in_doubt;
        for (i : 0 .. RECORDS - 1) {
            is_refused = is_refused || records[i].in_flight_to ||
                         (records[i].stored_on && records[i].marker.root > raft.root &&
                          (raft.open == NONE || records[i].of_run >= raft.open))
        }
        for (i : 1 .. checkpoint_count - (barrier != NONE)) {
            if
            :: (has_switched || !is_refused || PLANTED(sweep_before_switch)) &&
               i != raft.root && (i != wanted.root || PLANTED(sweep_marked_checkpoint)) ->
                swept_checkpoints = swept_checkpoints | BIT(i)
            :: else
            fi
        }
        skip
       }
    od
}

inline store(device) {
    d_step {
        records[n].in_flight_to & device ->
        records[n].in_flight_to = records[n].in_flight_to & ~device;
        records[n].stored_on = records[n].stored_on | device
    }
}

active [RECORDS] proctype segment() {
    byte n = _pid - 1;
    do
    :: store(A) :: store(B) :: store(C)
    /* An unlisted segment of the log may be swept even before the owner's first switch. A recovery reads all devices
       together, so a partial deletion looks like a complete one or like none. */
    :: d_step { records[n].stored_on && !is_in_doubt && !LISTS(raft, n) && !LISTS(wanted, n) -> records[n].stored_on = 0 }
    od
}

/* In every state, recovers without the control state, and without any one device. */
active proctype checker() {
    do
    :: d_step {
        record_count > 0 ->
        for (i : 0 .. RECORDS - 1) { REQUIRE(1, !HAS(raft.closed, i) || IS_ON_ALL(i)) }
        for (absent : 0 .. ABC) {
            for (damaged : (FAULTS -> 0 : RECORDS) .. RECORDS) {
                if
                :: COUNT(absent) <= 1 + PLANTED(too_few_nodes) ->
                    recover();
                    /* Only damage justifies a refusal. Damage that no later record follows passes for a crash. */
                    REQUIRE(7, (damaged < RECORDS && (is_refused || !has_proof)) || (!is_refused && IS_SUBSET(acknowledged, found)))
                :: else
                fi
            }
        }
        skip
       }
    od
}
