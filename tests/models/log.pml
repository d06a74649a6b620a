/* The log of one lane: appends, rolls, switches and takeovers, on the devices A, B and C.

   An owner may stop after any step, and a deposed owner may go on for ever. There are no leases and no clocks.
   Records reach a device in any order. Markers matter only to disks.pml, and are left out.
   An owner starts no commit while another is in doubt, so a commit is one step, and its reply is the owner's next step.

   OWNERS, RUNS   how many there are during one execution
   WRITES         the hosts' writes, at most 3
   RECORDS        the most records in a run
   REPLICAS       2, or 3 to allow runs on all devices. The minimum is 2
   ROLLS          1 if a run may continue in a second segment
   FAULTS         1 if one device may lose a record, a chunk or its latest records
   DOMAINS        3, or 2 if B and C share a failure domain */
#include "common.pml"

#ifndef OWNERS
#define OWNERS 2
#endif
#ifndef RUNS
#define RUNS 2
#endif
#ifndef WRITES
#define WRITES 2
#endif
#ifndef RECORDS
#define RECORDS 2
#endif
#ifndef REPLICAS
#define REPLICAS 2
#endif
#ifndef ROLLS
#define ROLLS 0
#endif
#ifndef FAULTS
#define FAULTS 0
#endif
#ifndef DOMAINS
#define DOMAINS 3
#endif

mtype = {
    no_fence, no_epoch_check, commit_before_tail, end_at_longest, fail_before_commit, end_by_successor,
    lost_reply_is_refusal, refused_repeat_is_refusal, acknowledge_one_copy, ignore_domains, no_limit, no_floor,
    next_before_creation, ignore_next_segment, absent_chunk_is_end, forget_unseen, end_below_floor, second_commit_in_doubt
};

#define IN_FLIGHT_MAX 2
#define NO_RUN RUNS
#define DOMAIN_COUNT(devices) (COUNT(devices) - (DOMAINS == 2 && IS_SUBSET(BC, devices)))

/* A history is a number with one digit of base 4 for each write. The newest write is the lowest digit. */
#define IS_PREFIX(x, y) ((x) == 0 || (x) == (y) || (x) == (y) / 4 || (x) == (y) / 16)
#define WRITES_OF(history) ((BIT((history) % 4) | BIT((history) / 4 % 4) | BIT((history) / 16)) & ~1)

typedef Record {
    byte write;         /* 0 in a record without a write, such as a *next* record */
    byte acknowledged;  /* how many records of the run were acknowledged when this record was sent */
    byte stored_on
};

typedef Run {
    byte writer;        /* the epoch that its requests carry */
    byte devices;
    byte before;        /* the history of the earlier runs */
    byte sent;
    Record record[RECORDS];
    byte roll;          /* the first record of the second segment, or 0 */
    byte second_on;     /* the devices that have created the second segment */

    /* In Raft. */
    byte floor;
    byte limit = RECORDS;
    byte unseen;
    bool has_ended;
    byte length;

    /* Only for the checks. */
    byte promised;      /* the records that a commit has relied on */
    bool was_cut        /* a takeover has committed a fault as the end, because the devices that it saw had no sign of it */
};

Run runs[RUNS];
byte run_count;
byte fence[DEVICES];

/* In Raft. */
byte epoch;
byte last = NO_RUN;
bool is_stopped;

/* The fault. */
byte faulty_run = NO_RUN;
byte faulty_device;
byte lost_records;
bool is_fault_visible;  /* an absent chunk or a read error, and not only wrong bytes */

/* What hosts have seen: the longest history, and the writes that have failed or that a read has shown to be absent. */
byte issued;
byte shown;
byte failed;

/* The temporary values of one step. */
hidden byte i, each, some, history, chain, proven, witnesses, is_refused, is_misled, skips_second;

#define STORED(r, n) runs[r].record[n].stored_on
#define INTACT(r, n) (STORED(r, n) & ~(r == faulty_run && HAS(lost_records, n) -> faulty_device : 0))
#define IS_IN_SECOND(r, n) (runs[r].roll != 0 && n >= runs[r].roll)
#define IS_OPEN(r) (r != NO_RUN && !runs[r].has_ended)
#define MAY_COMMIT (epoch == my_epoch || PLANTED(no_epoch_check))

/* Sets `history` to the writes up to record `count` of run `r`. */
inline replay(r, count) {
    history = runs[r].before;
    for (i : 0 .. count - 1) {
        history = (runs[r].record[i].write -> history * 4 + runs[r].record[i].write : history)
    }
}

/* Sets `proven` to the number of records that the devices `from` prove to be acknowledged. */
inline find_proof(r, from) {
    proven = 0;
    for (i : 0 .. RECORDS - 1) {
        if
        :: (INTACT(r, i) & from) && !(skips_second && IS_IN_SECOND(r, i)) ->
            proven = MAX(proven, runs[r].record[i].acknowledged)
        :: else
        fi
    }
}

/* What a takeover concludes about the open run `r` from the devices `seen`: `chain`, `proven` and `is_refused`. */
inline find_end(r, seen) {
    chain = 0;
    do
    :: chain < runs[r].limit && (INTACT(r, chain) & seen) -> chain++
    :: else -> break
    od;
    skips_second = PLANTED(ignore_next_segment) && chain < runs[r].roll;
    find_proof(r, seen);
    skips_second = false;

    /* Only a device that can read the place at which the chain ends can show that no record follows. */
    witnesses = seen & (IS_IN_SECOND(r, chain) -> runs[r].second_on : seen);
    if
    :: r == faulty_run && is_fault_visible && HAS(lost_records, chain) && !PLANTED(absent_chunk_is_end) ->
        witnesses = witnesses & ~faulty_device
    :: else
    fi;
    is_refused = witnesses == 0 || chain < proven || chain < runs[r].floor;
    is_misled = chain < runs[r].limit && IS_SUBSET(seen, STORED(r, chain))
}

inline expose(r, count) {
    replay(r, count);
    if
    :: runs[r].was_cut && count > runs[r].limit
    :: else ->
        REQUIRE(2, IS_PREFIX(shown, history) || IS_PREFIX(history, shown));
        shown = MAX(shown, history)
    fi
}

inline fail_from(r, first) {
    for (i : first .. RECORDS - 1) { failed = failed | (BIT(runs[r].record[i].write) & ~1) }
}

inline send(new_write) {
    runs[mine].record[runs[mine].sent].write = new_write;
    runs[mine].record[runs[mine].sent].acknowledged = acked;
    runs[mine].sent++
}
#define MAY_SEND (runs[mine].sent < RECORDS && runs[mine].sent - acked < IN_FLIGHT_MAX)

inline end_run(r, count) { runs[r].has_ended = true; runs[r].length = count }

/* The part of a takeover's commit that says what the takeover has seen of the old run. */
inline commit_bounds() {
    runs[old].limit = (PLANTED(no_limit) -> RECORDS : tail_end);
    runs[old].floor = (PLANTED(no_floor) -> 0 : MAX(runs[old].floor, tail_start));
    runs[old].promised = MAX(runs[old].promised, tail_start);
    runs[old].unseen = (PLANTED(forget_unseen) -> 0 : runs[old].devices & ~fenced);
    /* The exception to invariant 2 excuses only the records that this commit cuts off. */
    if
    :: was_misled ->
        runs[old].was_cut = true;
        replay(old, tail_end);
        shown = (IS_PREFIX(history, shown) -> history : shown)
    :: else
    fi
}

inline take_over(seen) {
    d_step {
        IS_OPEN(old) && IS_SUBSET(seen, runs[old].devices) ->
        for (i : 0 .. DEVICES - 1) {
            fence[i] = (HAS(seen, i) && !PLANTED(no_fence) -> MAX(fence[i], my_epoch) : fence[i])
        }
        find_end(old, seen);
        if
        :: is_refused
        :: else ->
            fenced = seen;
            tail_start = (PLANTED(end_at_longest) -> chain : proven);
            tail_end = chain;
            was_misled = is_misled
        fi
    }
}

/* Steps 2 and 3 of a switch. */
inline begin_run(chosen) {
    d_step {
        run_count < RUNS && COUNT(chosen) <= REPLICAS && (DOMAIN_COUNT(chosen) >= 2 || PLANTED(ignore_domains)) &&
        /* The first run may as well have A and B. */
        (run_count > 0 || IS_SUBSET(AB, chosen)) ->
        mine = run_count;
        run_count++;
        runs[mine].devices = chosen;
        runs[mine].writer = my_epoch;
        acked = 0;
        if
        :: old != NO_RUN ->
            replay(old, tail_start);
            runs[mine].before = history;
            for (i : tail_start .. tail_end - 1) {
                if
                :: runs[old].record[i].write -> send(runs[old].record[i].write)
                :: else
                fi
            }
        :: else
        fi;
        skip
    }
}

#define IS_ON_ALL(n) (STORED(mine, n) == runs[mine].devices)
#define IS_MISSING(n) (n < runs[mine].sent && !IS_ON_ALL(n))
#define IS_TAIL_ON_ALL !(IS_MISSING(0) || IS_MISSING(1) || IS_MISSING(2))

active [OWNERS] proctype owner() {
    byte my_epoch;
    byte old;           /* the run that the next switch ends */
    byte tail_start;
    byte tail_end;
    byte fenced;        /* the devices of `old` that a takeover has seen; 0 if this owner wrote `old` */
    bool was_misled;    /* only for the checks */
    byte mine;
    byte acked;

    d_step {
        _pid == epoch ->
        epoch++;
        my_epoch = epoch;
        old = last;
        tail_start = (old == NO_RUN -> 0 : runs[old].length);
        tail_end = tail_start
    }
    do
    :: fenced || !IS_OPEN(old) -> break
    :: atomic {
        !fenced && IS_OPEN(old) && MAY_COMMIT ->
        if
        :: take_over(A) :: take_over(B) :: take_over(C)
        :: take_over(AB) :: take_over(AC) :: take_over(BC) :: take_over(ABC)
        fi
       }
    od;

without_run:
    do
    :: if
       :: begin_run(AB) :: begin_run(AC) :: begin_run(BC) :: begin_run(ABC)
       fi;
       break
    /* Serve reads without a switch. A read of a block that the tail does not touch shows all later writes to be absent. */
    :: d_step {
        fenced && MAY_COMMIT ->
        commit_bounds();
        expose(old, tail_start);
        fail_from(old, tail_end);
        skip
       }
    /* End the run without a successor, and fail the tail. */
    :: d_step {
        IS_OPEN(old) && MAY_COMMIT && (!fenced || PLANTED(end_by_successor)) ->
        if
        :: PLANTED(fail_before_commit)
        :: else -> end_run(old, tail_start)
        fi;
        fail_from(old, tail_start);
        /* With the bug, a switch has taken the tail along before the reply to this commit fails the tail. */
        tail_end = (PLANTED(second_commit_in_doubt) -> tail_end : tail_start)
       }
    od;

    if
    :: d_step { mine = 0 }; goto without_run    /* a device has failed before the commit was sent */
    /* Step 4. */
    :: d_step {
        MAY_COMMIT && (IS_TAIL_ON_ALL || PLANTED(commit_before_tail)) ->
        if
        :: fenced -> commit_bounds()
        :: else
        fi;
        if
        :: old != NO_RUN -> end_run(old, tail_start)
        :: else
        fi;
        last = mine;
        runs[mine].floor = (PLANTED(no_floor) -> 0 : runs[mine].sent);
        runs[mine].promised = runs[mine].sent;
        old = 0; tail_start = 0; tail_end = 0; fenced = 0
       }
    fi;

    /* The reply may be lost, and a repetition is refused once there is a newer owner. A correct owner then does nothing. */
    do
    :: d_step {
        acked = runs[mine].sent;
        for (i : 0 .. acked - 1) { REQUIRE(4, DOMAIN_COUNT(STORED(mine, i)) >= 2) }
        expose(mine, acked)
       }; break
    :: d_step { PLANTED(end_below_floor) && MAY_COMMIT -> end_run(mine, acked) }
    :: d_step {
        PLANTED(lost_reply_is_refusal) || (PLANTED(refused_repeat_is_refusal) && epoch != my_epoch) ->
        for (each : 0 .. DEVICES - 1) {
            for (i : 0 .. RECORDS - 1) {
                STORED(mine, i) = STORED(mine, i) & ~(fence[each] <= my_epoch -> BIT(each) : 0)
            }
        }
        skip
       }
    od;

    do
    :: d_step { MAY_SEND && issued < WRITES -> issued++; send(issued) }
    :: d_step {
        ROLLS && MAY_SEND && runs[mine].roll == 0 &&
        (runs[mine].second_on == runs[mine].devices || PLANTED(next_before_creation)) ->
        send(0);
        runs[mine].roll = runs[mine].sent
       }
    :: d_step {
        acked < runs[mine].sent && (IS_ON_ALL(acked) || (PLANTED(acknowledge_one_copy) && STORED(mine, acked))) ->
        REQUIRE(4, DOMAIN_COUNT(STORED(mine, acked)) >= 2);
        acked++;
        expose(mine, acked)
       }
    /* Step 1 of a switch. */
    :: d_step { old = mine; tail_start = acked; tail_end = runs[mine].sent; mine = 0; acked = 0 }; goto without_run
    od
}

/* A request can arrive at any time after it was sent, also after its sender has given up on it. */
#define ADMITS(r, d) (HAS(runs[r].devices, d) && fence[d] <= runs[r].writer)

inline deliver(n) {
    d_step {
        n < runs[r].sent && ADMITS(r, d) && !HAS(STORED(r, n), d) && (!IS_IN_SECOND(r, n) || HAS(runs[r].second_on, d)) &&
        !(r == faulty_run && BIT(d) == faulty_device && HAS(lost_records, n)) ->
        fence[d] = runs[r].writer;
        STORED(r, n) = STORED(r, n) | BIT(d)
    }
}

#define MAY_FAIL (FAULTS && faulty_run == NO_RUN && r == last && HAS(runs[r].devices, d))
#define FROM(n) (BIT(RECORDS + 1) - BIT(n))
inline fail_here() { faulty_run = r; faulty_device = BIT(d) }

/* Damage to record `n`, or a rollback to the time before it. */
inline damage(n) {
    atomic {
        MAY_FAIL && n < runs[r].sent && HAS(STORED(r, n), d) ->
        fail_here();
        if
        :: lost_records = BIT(n)
        :: lost_records = BIT(n); is_fault_visible = true
        :: lost_records = FROM(n)
        fi
    }
}

/* The chunks of run `r` on device `d`. */
active [RUNS * DEVICES] proctype chunks() {
    byte r = (_pid - OWNERS) / DEVICES;
    byte d = (_pid - OWNERS) % DEVICES;
    do
    :: deliver(0) :: deliver(1) :: deliver(2) :: deliver(3)
    :: d_step { ROLLS && r == last && ADMITS(r, d) -> runs[r].second_on = runs[r].second_on | BIT(d) }
    :: damage(0) :: damage(1) :: damage(2) :: damage(3)
    :: d_step { MAY_FAIL -> fail_here(); lost_records = FROM(0); is_fault_visible = true }
    :: d_step { MAY_FAIL && runs[r].roll -> fail_here(); lost_records = FROM(runs[r].roll); is_fault_visible = true }
    /* The current owner reads a device that a takeover has not seen. */
    :: d_step {
        FAULTS && HAS(runs[r].unseen, d) ->
        fence[d] = epoch;
        some = BIT(d);
        find_proof(r, some);
        is_stopped = is_stopped || proven > runs[r].limit;
        runs[r].unseen = runs[r].unseen & ~BIT(d)
       }
    od
}

inline check_log(count) {
    replay(last, count);
    REQUIRE(2, is_misled || IS_PREFIX(shown, history));
    REQUIRE(3, (WRITES_OF(history) & failed) == 0)
}

/* In every state, tries a further takeover with each subset of the devices. */
active proctype checker() {
    do
    :: d_step {
        last != NO_RUN ->
        for (each : 0 .. RUNS - 1) {
            for (i : 0 .. runs[each].length - 1) { REQUIRE(1, STORED(each, i) == runs[each].devices) }
            /* A loss of which any device has proof is noticed, and there is no false alarm. */
            some = ABC & ~runs[each].unseen;
            find_proof(each, some);
            REQUIRE(2, is_stopped || proven <= runs[each].limit);
            REQUIRE(8, !is_stopped || runs[faulty_run].was_cut)
        }
        for (some : 1 .. ABC) {
            if
            :: IS_OPEN(last) && IS_SUBSET(some, runs[last].devices) ->
                find_end(last, some);
                if
                :: is_refused -> REQUIRE(6, runs[last].was_cut || (last == faulty_run && some == faulty_device))
                :: !is_refused && is_misled ->
                    /* No design can tell this device from one that the record never reached, unless there is a sign. */
                    find_proof(last, some);
                    REQUIRE(2, some == faulty_device && !is_fault_visible);
                    REQUIRE(2, proven <= chain && runs[last].promised <= chain);
                    check_log(chain)
                :: else -> check_log(chain)
                fi
            :: else
            fi
        }
        if
        :: runs[last].has_ended -> is_misled = false; chain = runs[last].length; check_log(chain)
        :: else
        fi
       }
    od
}
