//! The operational keys (RFC 7143, section 13).

use crate::limits::{BURST_BYTES_MAX, FIRST_BURST_BYTES_MAX, R2TS_MAX, RECV_SEGMENT_BYTES};
use crate::wire::LoginStatus;
use crate::wire::text;

/// The operational parameters for full feature phase. The defaults are those of RFC 7143.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Parameters {
    /// True if HeaderDigest is CRC32C.
    pub header_digest: bool,
    /// True if DataDigest is CRC32C.
    pub data_digest: bool,
    /// InitialR2T: true if unsolicited Data-Out PDUs are not allowed.
    pub initial_r2t: bool,
    /// ImmediateData: true if a command PDU may carry data.
    pub immediate_data: bool,
    /// The initiator's MaxRecvDataSegmentLength, bytes.
    pub send_segment_bytes: u32,
    /// MaxBurstLength, bytes.
    pub burst_bytes: u32,
    /// FirstBurstLength, bytes.
    pub first_burst_bytes: u32,
    /// MaxOutstandingR2T.
    pub r2ts: u32,
    /// DefaultTime2Wait, seconds.
    pub time_to_wait: u16,
    /// DefaultTime2Retain, seconds.
    pub time_to_retain: u16,
    /// True if the initiator negotiated any session-wide key.
    pub for_session: bool,
}

impl Default for Parameters {
    fn default() -> Self {
        Self {
            header_digest: false,
            data_digest: false,
            initial_r2t: true,
            immediate_data: true,
            send_segment_bytes: 8192,
            burst_bytes: 256 << 10,
            first_burst_bytes: 64 << 10,
            r2ts: 1,
            time_to_wait: 2,
            time_to_retain: 20,
            for_session: false,
        }
    }
}

/// The target's DefaultTime2Wait: seconds that an initiator should wait before it reconnects.
const TIME_TO_WAIT: u32 = 2;
/// The valid range of data lengths in bytes (section 13.12 and others).
const LENGTHS: std::ops::RangeInclusive<u32> = 512..=(1 << 24) - 1;
const REJECT: &str = "Reject";

impl Parameters {
    /// Applies MaxBurstLength before the other keys of a text are negotiated, because FirstBurstLength must
    /// not exceed it (section 13.14), whichever key comes first.
    pub fn prescan(&mut self, pairs: &[(&str, &str)]) {
        let burst = pairs.iter().find(|(key, _)| *key == "MaxBurstLength");
        let bytes = burst.and_then(|(_, value)| negotiate_minimum(value, LENGTHS, BURST_BYTES_MAX));
        self.burst_bytes = bytes.unwrap_or(self.burst_bytes);
    }

    /// Negotiates one key and appends the response to `out`.
    ///
    /// # Errors
    /// Fails if an initiator must not send the key during login, or if a declared value is invalid.
    pub fn negotiate(
        &mut self,
        key: &str,
        value: &str,
        discovery: bool,
        out: &mut Vec<u8>,
    ) -> Result<(), LoginStatus> {
        if key == "MaxRecvDataSegmentLength" {
            let bytes = text::number(value).filter(|bytes| LENGTHS.contains(bytes));
            self.send_segment_bytes = bytes.ok_or(LoginStatus::InitiatorError)?;
            return Ok(());
        }
        // Responses to the target's own declarations.
        if matches!(value, "NotUnderstood" | "Irrelevant" | "Reject") {
            return Ok(());
        }
        if matches!(
            key,
            "TargetPortalGroupTag" | "TargetAlias" | "TargetAddress" | "SendTargets" | "AuthMethod"
        ) || key.starts_with("CHAP_")
        {
            return Err(LoginStatus::InitiatorError);
        }
        self.for_session |= matches!(
            key,
            "InitialR2T" | "ImmediateData" | "MaxBurstLength" | "FirstBurstLength" | "MaxOutstandingR2T"
        );
        let answer = if discovery && is_normal_session_key(key) {
            "Irrelevant".to_owned()
        } else {
            self.negotiate_key(key, value).unwrap_or_else(|| REJECT.to_owned())
        };
        text::push(out, key, &answer);
        Ok(())
    }

    /// Applies a key and returns the negotiated value, or `None` if the offered value is out of range.
    fn negotiate_key(&mut self, key: &str, value: &str) -> Option<String> {
        match key {
            "HeaderDigest" => digest(&mut self.header_digest, value),
            "DataDigest" => digest(&mut self.data_digest, value),
            "MaxConnections" => negotiate_minimum(value, 1..=65535, 1).map(|n| n.to_string()),
            "InitialR2T" => {
                self.initial_r2t = boolean(value)?;
                Some(yes_or_no(self.initial_r2t))
            }
            "ImmediateData" => {
                self.immediate_data = boolean(value)?;
                Some(yes_or_no(self.immediate_data))
            }
            "MaxBurstLength" => {
                self.burst_bytes = negotiate_minimum(value, LENGTHS, BURST_BYTES_MAX)?;
                Some(self.burst_bytes.to_string())
            }
            "FirstBurstLength" => {
                self.first_burst_bytes =
                    negotiate_minimum(value, LENGTHS, FIRST_BURST_BYTES_MAX.min(self.burst_bytes))?;
                Some(self.first_burst_bytes.to_string())
            }
            "MaxOutstandingR2T" => {
                self.r2ts = negotiate_minimum(value, 1..=65535, R2TS_MAX)?;
                Some(self.r2ts.to_string())
            }
            "DefaultTime2Wait" => {
                let seconds = text::number(value).filter(|seconds| *seconds <= 3600)?;
                self.time_to_wait = seconds.max(TIME_TO_WAIT) as u16;
                Some(self.time_to_wait.to_string())
            }
            "DefaultTime2Retain" => {
                self.time_to_retain = negotiate_minimum(value, 0..=3600, 20)? as u16;
                Some(self.time_to_retain.to_string())
            }
            "ErrorRecoveryLevel" => negotiate_minimum(value, 0..=2, 0).map(|n| n.to_string()),
            "DataPDUInOrder" | "DataSequenceInOrder" => boolean(value).map(|_| yes_or_no(true)),
            "IFMarker" | "OFMarker" => Some(yes_or_no(false)),
            "IFMarkInt" | "OFMarkInt" => Some("Irrelevant".to_owned()),
            _ => Some("NotUnderstood".to_owned()),
        }
    }

    /// Appends the target's declarative keys to `out`.
    pub fn declare(&self, out: &mut Vec<u8>) {
        text::push(out, "MaxRecvDataSegmentLength", &RECV_SEGMENT_BYTES.to_string());
    }

    /// Returns the parameters for a connection that is reinstated in a session with parameters `session`.
    /// Session-wide values are inherited (section 13, "leading only") unless the initiator negotiated them
    /// again.
    #[must_use]
    pub fn within(self, session: &Self) -> Self {
        if self.for_session {
            return self;
        }
        let Self { header_digest, data_digest, send_segment_bytes, .. } = self;
        Self { header_digest, data_digest, send_segment_bytes, ..*session }
    }

    /// Returns the effective parameters. Clamps FirstBurstLength, which can exceed MaxBurstLength if it has
    /// its default value or was negotiated in an earlier request.
    #[must_use]
    pub fn effective(&self) -> Self {
        Self { first_burst_bytes: self.first_burst_bytes.min(self.burst_bytes), ..*self }
    }
}

/// Returns true for keys that are irrelevant in a discovery session (section 13).
fn is_normal_session_key(key: &str) -> bool {
    matches!(
        key,
        "MaxConnections"
            | "InitialR2T"
            | "ImmediateData"
            | "MaxBurstLength"
            | "FirstBurstLength"
            | "MaxOutstandingR2T"
            | "DataPDUInOrder"
            | "DataSequenceInOrder"
    )
}

fn negotiate_minimum(value: &str, range: std::ops::RangeInclusive<u32>, target_value: u32) -> Option<u32> {
    text::number(value).filter(|number| range.contains(number)).map(|number| number.min(target_value))
}

fn boolean(value: &str) -> Option<bool> {
    match value {
        "Yes" => Some(true),
        "No" => Some(false),
        _ => None,
    }
}

fn yes_or_no(value: bool) -> String {
    if value { "Yes" } else { "No" }.to_owned()
}

/// Selects the first supported digest in `list`.
fn digest(on: &mut bool, list: &str) -> Option<String> {
    let chosen = list.split(',').find(|name| matches!(*name, "CRC32C" | "None"))?;
    *on = chosen == "CRC32C";
    Some(chosen.to_owned())
}
