//! Names of snapshots, and of volumes within them: `group@snapshot`, `group@snapshot/volume`.

use std::fmt;

use serde::{Deserialize, Serialize};

use super::object::{Name, NameError, parsed_text, quoted};

/// The name of a snapshot: `group@snapshot`.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[serde(try_from = "String", into = "String")]
pub struct SnapshotName {
    /// The snapshot's group.
    pub group: Name,
    /// Its name within the group.
    pub snapshot: Name,
}

/// A volume in a snapshot: `group@snapshot/volume`, or `group@snapshot` if the snapshot has only one volume.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[serde(try_from = "String", into = "String")]
pub struct SnapshotVolumeName {
    /// The snapshot.
    pub snapshot: SnapshotName,
    /// The volume's name within its group. A volume without a group prefix has the group's name.
    pub volume: Option<Name>,
}

fn invalid(text: &str, what: &str, cause: impl fmt::Display) -> NameError {
    NameError::new(format!("{} is not a valid name for a {what}: {cause}", quoted(text)))
}

impl SnapshotName {
    /// Checks `text`: `group@snapshot`, each part 1 to 128 of `A-Z a-z 0-9 . _ -`.
    pub fn parse(text: &str) -> Result<Self, NameError> {
        let fail = |cause: String| invalid(text, "snapshot", cause);
        let Some((group, snapshot)) = text.split_once('@') else {
            return Err(fail("it must look like GROUP@SNAPSHOT".into()));
        };
        if let Some((group, _)) = group.split_once('/')
            && Name::parse(group).is_ok()
        {
            return Err(fail(format!("a snapshot covers a whole group; write {group}@SNAPSHOT")));
        }
        if snapshot.contains('/') {
            return Err(fail("it names a volume in a snapshot; omit the `/` and the volume".into()));
        }
        let part = |part: &str| Name::parse(part).map_err(|error| fail(error.to_string()));
        Ok(SnapshotName { group: part(group)?, snapshot: part(snapshot)? })
    }
}

impl SnapshotVolumeName {
    /// Checks `text`: `group@snapshot/volume` or `group@snapshot`.
    pub fn parse(text: &str) -> Result<Self, NameError> {
        let fail = |cause: String| invalid(text, "volume in a snapshot", cause);
        let Some((group, rest)) = text.split_once('@') else {
            return Err(fail("it must look like GROUP@SNAPSHOT/VOLUME".into()));
        };
        let (snapshot, volume) = match rest.split_once('/') {
            Some((snapshot, volume)) => (snapshot, Some(volume)),
            None => (rest, None),
        };
        let snapshot = SnapshotName::parse(&format!("{group}@{snapshot}"))?;
        let volume = volume.map(|volume| Name::parse(volume).map_err(|error| fail(error.to_string())));
        Ok(SnapshotVolumeName { snapshot, volume: volume.transpose()? })
    }
}

impl fmt::Display for SnapshotName {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}@{}", self.group, self.snapshot)
    }
}

impl fmt::Display for SnapshotVolumeName {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match &self.volume {
            Some(volume) => write!(f, "{}/{volume}", self.snapshot),
            None => self.snapshot.fmt(f),
        }
    }
}

macro_rules! as_text {
    ($name:ident) => {
        parsed_text!($name);

        impl From<$name> for String {
            fn from(name: $name) -> String {
                name.to_string()
            }
        }
    };
}

as_text!(SnapshotName);
as_text!(SnapshotVolumeName);

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn names_round_trip() {
        let name = SnapshotName::parse("vm42@before-upgrade").unwrap();
        assert_eq!((name.group.as_str(), name.snapshot.as_str()), ("vm42", "before-upgrade"));
        for text in ["vm42@a", "a.b_c-9@2026-11-20"] {
            assert_eq!(SnapshotName::parse(text).unwrap().to_string(), text);
        }
        for (text, volume) in [("vm42@a/boot", Some("boot")), ("vm42@a", None)] {
            let parsed = SnapshotVolumeName::parse(text).unwrap();
            assert_eq!(
                (parsed.to_string().as_str(), parsed.volume.as_ref().map(Name::as_str)),
                (text, volume)
            );
            let json = serde_json::to_string(&parsed).unwrap();
            assert_eq!(serde_json::from_str::<SnapshotVolumeName>(&json).unwrap(), parsed);
        }
    }

    #[test]
    fn invalid_names_report_the_cause() {
        for (text, cause) in [
            ("vm42", "GROUP@SNAPSHOT"),
            ("", "GROUP@SNAPSHOT"),
            ("@a", "empty"),
            ("vm42@", "empty"),
            ("vm42@a@b", "'@'"),
            ("vm42@a b", "' '"),
            ("vm42/boot@a", "write vm42@SNAPSHOT"),
            ("vm42@a/boot", "names a volume"),
        ] {
            let error = SnapshotName::parse(text).unwrap_err().to_string();
            assert!(error.contains(cause), "{text:?}: {error}");
        }
        for (text, cause) in [
            ("vm42/boot", "GROUP@SNAPSHOT/VOLUME"),
            ("vm42@a/", "empty"),
            ("vm42@a/b/c", "'/'"),
            ("vm42@/b", "empty"),
            ("vm42/boot@a", "write vm42@SNAPSHOT"),
        ] {
            let error = SnapshotVolumeName::parse(text).unwrap_err().to_string();
            assert!(error.contains(cause), "{text:?}: {error}");
        }
        let long = format!("{}@\u{1b}[31m", "x".repeat(1000));
        let error = SnapshotName::parse(&long).unwrap_err().to_string();
        assert!(error.len() < 1000 && !error.contains('\u{1b}'), "{error}");
    }
}
