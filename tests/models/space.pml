/* Invariant 8 on a full device: after any number of crashes, writes resume once the crashes end.

   Each takeover needs a slot for its run, and each checkpoint a slot for its pages and its record. The hosts overwrite the
   same data, so a checkpoint frees all older segments of the log. One device stands for all devices of the lane.

   SLOTS     the slots of the device
   RESERVE   the free slots that hosts must leave
   SWITCHES  the free slots that further map pages, compaction and copies must leave */
#include "common.pml"

#ifndef SLOTS
#define SLOTS 8
#endif
#ifndef SWITCHES
#define SWITCHES 3
#endif
#ifndef RESERVE
#define RESERVE 4
#endif

mtype = { no_sweep_before_switch, keep_empty_runs, checkpoint_before_sweep };
mtype:Phase = { taking_over, switching, writing, checkpointing };
mtype:Phase phase = taking_over;

/* The slots, besides one of the root and one of the open run. */
byte ended_log;
byte garbage_log;
byte garbage_checkpoints;
#define FREE (SLOTS - 2 - ended_log - garbage_log - garbage_checkpoints - (phase == switching || phase == checkpointing))

/* The open run. */
bool has_tail;          /* it has a write that no later record proves to be acknowledged */
bool is_needed;         /* it has an earlier write, or the root's position */

bool is_calm;

#define HAS_SWITCHED (phase == writing || phase == checkpointing)
#define IS_SWEPT (garbage_checkpoints == 0 || PLANTED(checkpoint_before_sweep))

/* Once it is calm, every step but a write frees a slot or leads to a step that does. So the only way to fail is to be stuck. */
active proctype owner() {
    do
    :: d_step { phase == taking_over && FREE > 0 -> phase = switching }
    :: d_step {
        phase == switching ->
        if
        :: is_needed || PLANTED(keep_empty_runs) -> ended_log++
        :: else -> garbage_log++
        fi;
        is_needed = false;
        phase = writing
       }
    :: d_step { garbage_log && (HAS_SWITCHED || !PLANTED(no_sweep_before_switch)) -> garbage_log-- }
    :: d_step { garbage_checkpoints && HAS_SWITCHED -> garbage_checkpoints-- }
    :: d_step { phase == writing && ended_log && FREE > 0 && IS_SWEPT -> phase = checkpointing }
    /* The record of an idle log, or the marker of a checkpoint. */
    :: d_step { HAS_SWITCHED && has_tail -> has_tail = false; is_needed = true }
    :: d_step {
        phase == checkpointing && !has_tail ->
        garbage_log = garbage_log + ended_log;
        garbage_checkpoints++;
        ended_log = 0;
        is_needed = true;
        phase = writing
       }
    /* A write, and a roll. */
    :: d_step { HAS_SWITCHED && FREE >= RESERVE -> is_needed = is_needed || has_tail; has_tail = true }
    :: d_step { !is_calm && HAS_SWITCHED && FREE > RESERVE -> ended_log++ }
    /* Any amount of work that no committed checkpoint lists yet. */
    :: d_step { !is_calm && HAS_SWITCHED && FREE > SWITCHES -> garbage_checkpoints++ }
    /* A crash. */
    :: d_step {
        !is_calm ->
        garbage_log = garbage_log + (phase == switching);
        garbage_checkpoints = garbage_checkpoints + (phase == checkpointing);
        phase = taking_over
       }
    :: d_step { !is_calm -> is_calm = true }
    :: else -> REQUIRE(8, false)
    od
}
