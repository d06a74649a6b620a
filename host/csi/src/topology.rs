//! Topology. The operator's segments describe the machines that reach the cluster, and constrain scheduling. The
//! node segment only conveys a placement hint, and never appears on a volume.

use tonic::Code;

use crate::error::{Error, Result};
use crate::proto::{Map, Topology, TopologyRequirement};

const NODE_KEY: &str = "csi.ashlar.io/node";

/// Returns the topology of a machine whose volumes `node` should serve.
pub fn of_machine(segments: &Map, node: Option<&str>) -> Topology {
    let mut segments = segments.clone();
    if let Some(node) = node {
        // A value has at most 63 characters, and ends with a letter or digit.
        let value = format!("{node:.63}").trim_end_matches(['-', '_', '.']).to_owned();
        segments.insert(NODE_KEY.to_owned(), value);
    }
    Topology { segments }
}

/// Returns the topology of every volume. Empty means accessible everywhere.
pub fn of_volume(segments: &Map) -> Vec<Topology> {
    if segments.is_empty() { Vec::new() } else { vec![Topology { segments: segments.clone() }] }
}

/// Returns true if the machines in `topology` reach the cluster.
pub fn reaches(segments: &Map, topology: &Topology) -> bool {
    segments.iter().all(|(key, value)| topology.segments.get(key) == Some(value))
}

/// Checks that a new volume satisfies `requirement`, and returns the node that should get its first replica.
pub fn place<'a>(segments: &Map, requirement: Option<&'a TopologyRequirement>) -> Result<Option<&'a str>> {
    let Some(TopologyRequirement { requisite, preferred }) = requirement else { return Ok(None) };
    if !requisite.is_empty() && !requisite.iter().any(|topology| reaches(segments, topology)) {
        let message = format!("the cluster is accessible only from {segments:?}, which the request excludes");
        return Err(Error::new(Code::ResourceExhausted, message));
    }
    let mut candidates = preferred.iter().filter(|topology| reaches(segments, topology));
    Ok(candidates.find_map(|topology| topology.segments.get(NODE_KEY)).map(String::as_str))
}
