//! NUMA-aware assignment of reactors to cores.

use ashlar_config::{Cores, NumaNode, Reactors};
use ashlar_runtime::Topology;

/// Returns the core of each reactor, in reactor order.
///
/// The first reactor accepts connections and the last one has the pool, so they are placed on the NUMA
/// nodes of the network card and of the disks where possible. If only some of the `usable` cores are wanted,
/// those local to the disks are preferred, because all data passes through them. Unpinned reactors may
/// outnumber the cores.
///
/// # Errors
/// The requested cores are not available.
pub(super) fn place(wanted: &Reactors, usable: &[u32], machine: &Topology) -> Result<Vec<u32>, String> {
    if let (false, Cores::Count(count)) = (wanted.pin, &wanted.cores) {
        return Ok(usable.iter().copied().cycle().take(*count as usize).collect());
    }
    let on = |core: u32, node: Option<u32>| node.is_some() && machine.cores.get(&core).copied() == node;
    let (disks, network) = match wanted.numa_node {
        NumaNode::Any => (None, None),
        NumaNode::Auto | NumaNode::Number(_) => (machine.disks, machine.network),
    };
    let mut usable = usable.to_vec();
    // An explicit list of cores overrides the NUMA node.
    if let (NumaNode::Number(node), Cores::All | Cores::Count(_)) = (wanted.numa_node, &wanted.cores) {
        usable.retain(|&core| on(core, Some(node)));
        if usable.is_empty() {
            return Err(format!(
                "reactors.numa_node is {node}, but this process may not use any core of that NUMA node (see \
                 `lscpu`)"
            ));
        }
    }
    usable.sort_by_key(|&core| !on(core, disks.or(network)));
    let mut cores = wanted.cores.choose(&usable).map_err(|error| error.to_string())?;
    cores.sort_unstable();
    cores.sort_by_key(|&core| on(core, disks));
    let before_last = &cores[..cores.len() - 1];
    if let Some(at) = before_last.iter().position(|&core| on(core, network)) {
        cores[..=at].rotate_right(1);
    }
    Ok(cores)
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Cores 0 to 3 on node 0 and 4 to 7 on node 1.
    fn machine(disks: Option<u32>, network: Option<u32>) -> Topology {
        Topology { cores: (0..8).map(|core| (core, core / 4)).collect(), disks, network }
    }

    fn placed(cores: Cores, numa_node: NumaNode, machine: &Topology) -> Result<Vec<u32>, String> {
        let usable: Vec<u32> = (0..8).collect();
        place(&Reactors { cores, numa_node, ..Reactors::default() }, &usable, machine)
    }

    #[test]
    fn fewer_reactors_than_cores_are_local_to_the_disks() {
        let four = |machine| placed(Cores::Count(4), NumaNode::Auto, &machine).unwrap();
        assert_eq!(four(machine(Some(1), Some(0))), [4, 5, 6, 7]);
        assert_eq!(four(machine(Some(0), Some(1))), [0, 1, 2, 3]);
        // If the disks' NUMA node is unknown, that of the network card is used.
        assert_eq!(four(machine(None, Some(1))), [4, 5, 6, 7]);
        assert_eq!(four(machine(None, None)), [0, 1, 2, 3]);
        assert_eq!(four(Topology::default()), [0, 1, 2, 3]);
        assert_eq!(
            placed(Cores::Count(6), NumaNode::Auto, &machine(Some(1), Some(0))).unwrap(),
            [0, 1, 4, 5, 6, 7]
        );
    }

    #[test]
    fn the_first_reactor_is_local_to_the_network_and_the_last_to_the_disks() {
        let all = |machine| placed(Cores::All, NumaNode::Auto, &machine).unwrap();
        assert_eq!(all(machine(Some(1), Some(0))), [0, 1, 2, 3, 4, 5, 6, 7]);
        assert_eq!(all(machine(Some(0), Some(1))), [4, 5, 6, 7, 0, 1, 2, 3]);
        assert_eq!(all(machine(Some(0), Some(0))), [0, 4, 5, 6, 7, 1, 2, 3]);
        assert_eq!(all(machine(None, Some(1))), [4, 0, 1, 2, 3, 5, 6, 7]);
        assert_eq!(all(machine(None, None)), [0, 1, 2, 3, 4, 5, 6, 7]);
        let listed = placed(Cores::List(vec![3, 5]), NumaNode::Auto, &machine(Some(0), Some(1)));
        assert_eq!(listed.unwrap(), [5, 3]);
        let one = placed(Cores::Count(1), NumaNode::Auto, &machine(Some(0), Some(1)));
        assert_eq!(one.unwrap(), [0]);
    }

    #[test]
    fn unpinned_reactors_may_outnumber_the_cores() {
        let wanted = Reactors { cores: Cores::Count(5), pin: false, ..Reactors::default() };
        assert_eq!(place(&wanted, &[2, 3], &Topology::default()).unwrap().len(), 5);
    }

    #[test]
    fn the_configuration_overrides_the_topology() {
        let machine = machine(Some(1), Some(1));
        assert_eq!(placed(Cores::Count(2), NumaNode::Any, &machine).unwrap(), [0, 1]);
        assert_eq!(placed(Cores::All, NumaNode::Number(0), &machine).unwrap(), [0, 1, 2, 3]);
        assert_eq!(placed(Cores::List(vec![6]), NumaNode::Number(0), &machine).unwrap(), [6]);
        let none = placed(Cores::All, NumaNode::Number(2), &machine).unwrap_err();
        assert!(none.contains("numa_node is 2") && none.contains("lscpu"), "{none}");
        let few = placed(Cores::Count(5), NumaNode::Number(0), &machine).unwrap_err();
        assert!(few.contains("5 cores were requested, but only 4 are available"), "{few}");
    }
}
