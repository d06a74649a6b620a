//! Converts the outcome of a volume operation into status, sense data and Data-In.

use ashlar_env::VolumeError;
use ashlar_env::volume::Outcome;

use super::sense::{Asc, Failure, Key, Sense};
use super::{Completion, Data, Status};

/// The context needed to complete a command once its volume operation has finished.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Finish {
    /// Sense data in descriptor format.
    pub(super) descriptor: bool,
    pub(super) kind: Kind,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum Kind {
    /// Returns the data read, if any.
    Plain,
    /// Returns this data once the reservation check has passed.
    Deliver(Data),
    /// Returns GET LBA STATUS parameter data, truncated to the allocation length.
    LbaStatus { allocation_bytes: u32 },
}

impl Finish {
    /// Builds the command's completion from the result of its volume operation.
    #[must_use]
    pub fn completion(self, ended: Result<Outcome, VolumeError>) -> Completion {
        match ended {
            Ok(Outcome::Data(data)) => Completion::good(Data::One(data)),
            Ok(Outcome::Extents(extents)) => match self.kind {
                Kind::LbaStatus { allocation_bytes } => {
                    let mut bytes = super::report::lba_status(&extents);
                    bytes.truncate(allocation_bytes as usize);
                    Completion::good(Data::from_bytes(bytes))
                }
                Kind::Plain | Kind::Deliver(_) => Completion::good(Data::None),
            },
            Ok(Outcome::Done | Outcome::Reservation { .. } | Outcome::Usage { .. }) => match self.kind {
                Kind::Deliver(data) => Completion::good(data),
                Kind::Plain | Kind::LbaStatus { .. } => Completion::good(Data::None),
            },
            Err(error) => failure(&error).completion(self.descriptor),
        }
    }
}

/// Maps a volume error to SCSI status and sense data. This is the only general mapping.
#[must_use]
pub fn failure(error: &VolumeError) -> Failure {
    use VolumeError as E;
    let sense = match error {
        E::OutOfRange => Sense::illegal(Asc::LBA_RANGE),
        E::ReadOnly => Sense::new(Key::DataProtect, Asc::WRITE_PROTECTED),
        E::NoSpace => Sense::new(Key::DataProtect, Asc::NO_SPACE),
        E::Miscompare { at_bytes } => {
            Sense { information: Some(*at_bytes), ..Sense::new(Key::Miscompare, Asc::MISCOMPARE) }
        }
        E::ReservationConflict => return Status::ReservationConflict.into(),
        E::Invalid => Sense::illegal(Asc::CDB_FIELD),
        E::TooManyRegistrants => Sense::illegal(Asc::NO_RESOURCES),
        E::Unsupported => Sense::illegal(Asc::OPERATION_CODE),
        E::Aborted => return Status::TaskAborted.into(),
        E::NotServed => Sense::new(Key::NotReady, Asc::PORT_UNAVAILABLE),
        E::ReadFault => Sense::new(Key::MediumError, Asc::READ_ERROR),
        E::WriteFault => Sense::new(Key::MediumError, Asc::WRITE_ERROR),
    };
    sense.into()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_error_has_its_sense() {
        use VolumeError as E;
        for (error, key, asc) in [
            (E::OutOfRange, 0x5, (0x21, 0x00)),
            (E::ReadOnly, 0x7, (0x27, 0x00)),
            (E::NoSpace, 0x7, (0x27, 0x07)),
            (E::Miscompare { at_bytes: 7 }, 0xE, (0x1D, 0x00)),
            (E::Invalid, 0x5, (0x24, 0x00)),
            (E::TooManyRegistrants, 0x5, (0x55, 0x00)),
            (E::Unsupported, 0x5, (0x20, 0x00)),
            (E::NotServed, 0x2, (0x04, 0x0C)),
            (E::ReadFault, 0x3, (0x11, 0x00)),
            (E::WriteFault, 0x3, (0x0C, 0x00)),
        ] {
            let completion = Finish { descriptor: false, kind: Kind::Plain }.completion(Err(error.clone()));
            let sense = completion.sense.unwrap();
            assert_eq!(completion.status, Status::CheckCondition);
            assert_eq!((sense[2], (sense[12], sense[13])), (key, asc), "{error}");
        }
        assert_eq!(failure(&E::ReservationConflict), Failure::Status(Status::ReservationConflict));
        assert_eq!(failure(&E::Aborted), Failure::Status(Status::TaskAborted));
    }

    #[test]
    fn a_miscompare_reports_its_offset() {
        let completion = failure(&VolumeError::Miscompare { at_bytes: 0x1234 }).completion(false);
        assert_eq!(completion.sense.unwrap()[..7], [0xF0, 0, 0xE, 0, 0, 0x12, 0x34]);
    }
}
