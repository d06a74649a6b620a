/* What all models share. README.md defines the terms and the invariants. */

/* A set of devices, or of records, is a bit mask. */
#define DEVICES 3
#define A 1
#define B 2
#define C 4
#define AB 3
#define AC 5
#define BC 6
#define ABC 7
#define BIT(member) (1 << (member))
#define HAS(set, member) (((set) >> (member)) & 1)
#define IS_SUBSET(part, whole) (((part) & ~(whole)) == 0)
#define COUNT(devices) (HAS(devices, 0) + HAS(devices, 1) + HAS(devices, 2))
#define MAX(x, y) ((x) > (y) -> (x) : (y))

/* A planted bug is checked with ONLY set to one invariant, to show that this invariant's own assertions can fail. */
#ifndef ONLY
#define ONLY 0
#endif
#define REQUIRE(invariant, condition) assert((ONLY != 0 && ONLY != invariant) || (condition))

/* BUG is one of a model's planted bugs, or 0. */
#ifndef BUG
#define BUG 0
#endif
#define PLANTED(bug) (BUG == bug)
