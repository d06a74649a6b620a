//! Login (RFC 7143, sections 6 and 11.12). The security stage is used only for CHAP.

use std::io::{ErrorKind, Read, Write};
use std::net::TcpStream;
use std::time::{Duration, Instant};

use sha2::{Digest, Sha256};
use zerocopy::big_endian::U32;
use zerocopy::{FromZeros, IntoBytes};

use super::InitiatorOptions;
use super::text::Text;
use super::wire::{Request, Response, answer, flags, padding, request};
use crate::error::protocol;
use crate::{ClientError, Digests, Result};

/// CSG = 0 (security), NSG = 1 (operational).
const SECURITY_STAGES: u8 = 1;
/// The value of CHAP_A for SHA-256.
const CHAP_SHA256: u8 = 7;
/// CSG = 1 (operational), NSG = 3 (full feature phase).
const STAGES: u8 = 1 << 2 | 3;
/// Maximum number of requests in one login.
const EXCHANGES_MAX: usize = 16;
/// Maximum data length of a Login Response in bytes (section 6.1: the default MaxRecvDataSegmentLength
/// applies during login).
const TEXT_BYTES_MAX: u32 = 8192;
/// The target's default MaxRecvDataSegmentLength, in bytes.
const DATA_SEGMENT_DEFAULT: u32 = 8192;
/// The ITT of the login.
const LOGIN_TAG: u32 = 0x4C6F_6769;
/// The CmdSN of the login and of the first command.
const FIRST_CMD_SN: u32 = 1;

/// The negotiated session parameters.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Negotiated {
    /// Digests.
    pub digests: Digests,
    /// InitialR2T: all data other than immediate data requires an R2T.
    pub initial_r2t: bool,
    /// ImmediateData: the command PDU may carry data.
    pub immediate_data: bool,
    /// FirstBurstLength: maximum unsolicited data per command, in bytes.
    pub first_burst_bytes: u32,
    /// MaxBurstLength: maximum data per R2T or Data-In sequence, in bytes.
    pub max_burst_bytes: u32,
    /// The target's MaxRecvDataSegmentLength: maximum data per PDU, in bytes.
    pub data_segment_bytes: u32,
}

/// A session's sequence numbers.
#[derive(Clone, Copy, Debug)]
pub(super) struct Numbers {
    pub(super) cmd_sn: u32,
    pub(super) exp_stat_sn: u32,
    pub(super) max_cmd_sn: u32,
}

/// Logs in over `stream` as session `index` of this process. The stream is left blocking.
pub(super) fn log_in(
    stream: &TcpStream,
    options: &InitiatorOptions,
    index: u16,
) -> Result<(Negotiated, Numbers)> {
    Login {
        stream,
        deadline: Instant::now() + options.timeout,
        isid: isid(index),
        exp_stat_sn: 0,
        stages: STAGES,
    }
    .run(options)
}

/// Builds a random-format ISID (section 11.12.5) from the process ID, with `index` as the qualifier. A
/// process that reconnects therefore reinstates its earlier session.
fn isid(index: u16) -> [u8; 6] {
    let [_, a, b, c] = std::process::id().to_be_bytes();
    let [high, low] = index.to_be_bytes();
    [0x80, a, b, c, high, low]
}

struct Login<'a> {
    stream: &'a TcpStream,
    deadline: Instant,
    isid: [u8; 6],
    exp_stat_sn: u32,
    /// The current and the next stage.
    stages: u8,
}

impl Login<'_> {
    fn run(mut self, options: &InitiatorOptions) -> Result<(Negotiated, Numbers)> {
        if let Some(secret) = &options.chap {
            self.authenticate(options, &secret.0)?;
        }
        let mut to_send = offer(options);
        let mut answers = Vec::new();
        let mut finish = true;
        for exchange in 0..EXCHANGES_MAX {
            self.send(&to_send, finish)?;
            to_send.clear();
            let (header, text) = self.receive()?;
            self.check(&header, exchange == 0 && options.chap.is_none())?;
            answers.extend_from_slice(&text);
            let goes_on = header.flags & flags::CONTINUE != 0;
            if header.flags & flags::FINAL != 0 {
                let numbers = Numbers {
                    cmd_sn: FIRST_CMD_SN,
                    exp_stat_sn: self.exp_stat_sn,
                    max_cmd_sn: header.max_cmd_sn.get(),
                };
                return Ok((agree(options, &answers)?, numbers));
            }
            finish = !goes_on;
        }
        protocol(format!("login not complete after {EXCHANGES_MAX} requests"))
    }

    /// Runs the security stage (section 12.1.3).
    fn authenticate(&mut self, options: &InitiatorOptions, secret: &str) -> Result<()> {
        self.stages = SECURITY_STAGES;
        let mut exchange = |request: &[u8], is_first: bool, is_last: bool| -> Result<String> {
            self.send(request, is_last)?;
            let (header, text) = self.receive()?;
            self.check(&header, is_first)?;
            Ok(String::from_utf8_lossy(&text).into_owned())
        };
        let mut first = names(options);
        first.put("AuthMethod", "CHAP");
        exchange(&first.into_bytes(), true, false)?;
        let text = exchange(format!("CHAP_A={CHAP_SHA256}\0").as_bytes(), false, false)?;
        let value = |prefix| text.split('\0').find_map(|pair| pair.strip_prefix(prefix));
        let id = value("CHAP_I=").and_then(|id| id.parse::<u8>().ok());
        let Some((id, challenge)) = id.zip(value("CHAP_C=0x").and_then(|digits| hex::decode(digits).ok()))
        else {
            return protocol("a CHAP challenge that is missing or not hexadecimal");
        };
        let response =
            Sha256::new().chain_update([id]).chain_update(secret).chain_update(challenge).finalize();
        let last = format!("CHAP_N={}\0CHAP_R=0x{}\0", options.initiator, hex::encode(response));
        exchange(last.as_bytes(), false, true)?;
        self.stages = STAGES;
        Ok(())
    }

    fn send(&mut self, text: &[u8], finish: bool) -> Result<()> {
        let bits = if finish { flags::FINAL | self.stages } else { self.stages & !3 };
        let mut header = Request::new(request::LOGIN | request::IMMEDIATE, bits);
        header.set_data_bytes(text.len() as u32);
        header.lun[..6].copy_from_slice(&self.isid);
        header.itt = U32::new(LOGIN_TAG);
        header.cmd_sn = U32::new(FIRST_CMD_SN);
        header.exp_stat_sn = U32::new(self.exp_stat_sn);
        let mut bytes = header.as_bytes().to_vec();
        bytes.extend_from_slice(text);
        bytes.resize(bytes.len() + padding(text.len() as u32) as usize, 0);
        self.stream.set_write_timeout(Some(self.left()?))?;
        let mut stream = self.stream;
        stream.write_all(&bytes).map_err(map_io_error)
    }

    fn receive(&mut self) -> Result<(Response, Vec<u8>)> {
        let mut header = Response::new_zeroed();
        self.read(header.as_mut_bytes())?;
        let length = header.data_bytes();
        if header.opcode != answer::LOGIN || header.ahs_words != 0 || length > TEXT_BYTES_MAX {
            let opcode = header.opcode;
            return protocol(format!("opcode {opcode:#04x} with {length} bytes of data during login"));
        }
        let mut text = vec![0; (length + padding(length)) as usize];
        self.read(&mut text)?;
        text.truncate(length as usize);
        Ok((header, text))
    }

    fn read(&self, buffer: &mut [u8]) -> Result<()> {
        self.stream.set_read_timeout(Some(self.left()?))?;
        let mut stream = self.stream;
        stream.read_exact(buffer).map_err(map_io_error)
    }

    fn left(&self) -> Result<Duration> {
        let left = self.deadline.saturating_duration_since(Instant::now());
        if left.is_zero() { Err(ClientError::Timeout("the login")) } else { Ok(left) }
    }

    fn check(&mut self, header: &Response, first: bool) -> Result<()> {
        let [class, detail, ..] = header.sn.to_bytes();
        if class != 0 {
            return Err(ClientError::Login { class, detail });
        }
        let stages = header.flags & 0xF;
        let transits = header.flags & flags::FINAL != 0;
        let goes_on = header.flags & flags::CONTINUE != 0;
        if stages >> 2 != self.stages >> 2 || (transits && (stages != self.stages || goes_on)) {
            return protocol(format!("a login response with flags {:#04x}", header.flags));
        }
        if header.status != 0 || header.itt.get() != LOGIN_TAG || header.lun[..6] != self.isid {
            return protocol("a login response with another version, ITT or ISID");
        }
        let tsih = u16::from_be_bytes([header.lun[6], header.lun[7]]);
        if transits && stages == STAGES && tsih == 0 {
            return protocol("a session without a TSIH");
        }
        if !first && header.stat_sn.get() != self.exp_stat_sn {
            return protocol(format!("StatSN {}, expected {}", header.stat_sn, self.exp_stat_sn));
        }
        self.exp_stat_sn = header.stat_sn.get().wrapping_add(1);
        Ok(())
    }
}

/// Maps socket timeouts and end of stream to client errors.
fn map_io_error(error: std::io::Error) -> ClientError {
    match error.kind() {
        ErrorKind::WouldBlock | ErrorKind::TimedOut => ClientError::Timeout("the login"),
        ErrorKind::UnexpectedEof => ClientError::Closed,
        _ => error.into(),
    }
}

fn yes(value: bool) -> &'static str {
    if value { "Yes" } else { "No" }
}

fn digest(wanted: bool) -> &'static str {
    if wanted { "CRC32C" } else { "None" }
}

/// Builds the keys that the first request must have.
fn names(options: &InitiatorOptions) -> Text {
    let mut text = Text::default();
    text.put("InitiatorName", &options.initiator);
    text.put("SessionType", "Normal");
    text.put("TargetName", &options.target);
    text
}

/// Builds the keys that this initiator offers, all in the first request of the operational stage.
fn offer(options: &InitiatorOptions) -> Vec<u8> {
    let mut text = if options.chap.is_some() { Text::default() } else { names(options) };
    text.put("HeaderDigest", digest(options.digests.header));
    text.put("DataDigest", digest(options.digests.data));
    text.put("InitialR2T", yes(options.initial_r2t));
    text.put("ImmediateData", yes(options.immediate_data));
    text.put("MaxRecvDataSegmentLength", options.data_segment_bytes);
    text.put("MaxBurstLength", options.max_burst_bytes);
    text.put("FirstBurstLength", options.first_burst_bytes);
    for (key, value) in [
        ("MaxConnections", 1),
        ("MaxOutstandingR2T", 1),
        ("ErrorRecoveryLevel", 0),
        ("DefaultTime2Wait", 2),
        ("DefaultTime2Retain", 0),
    ] {
        text.put(key, value);
    }
    text.put("DataPDUInOrder", "Yes");
    text.put("DataSequenceInOrder", "Yes");
    text.into_bytes()
}

/// Derives the session parameters from the target's answers. Omitted keys take their default, as far as the
/// offer allows (section 13).
fn agree(options: &InitiatorOptions, answers: &[u8]) -> Result<Negotiated> {
    let mut negotiated = Negotiated {
        digests: options.digests,
        initial_r2t: true,
        immediate_data: options.immediate_data,
        first_burst_bytes: options.first_burst_bytes.min(65_536),
        max_burst_bytes: options.max_burst_bytes.min(262_144),
        data_segment_bytes: DATA_SEGMENT_DEFAULT,
    };
    let mut seen: Vec<&str> = Vec::new();
    for (key, value) in Text::parse(answers)? {
        if seen.contains(&key) {
            return protocol(format!("duplicate key {key}"));
        }
        seen.push(key);
        negotiated.take(options, key, value)?;
    }
    let wants_digest = options.digests != Digests::NONE;
    if wants_digest && !(seen.contains(&"HeaderDigest") && seen.contains(&"DataDigest")) {
        return Err(ClientError::Setup("the target did not answer the offer of digests".into()));
    }
    negotiated.first_burst_bytes = negotiated.first_burst_bytes.min(negotiated.max_burst_bytes);
    Ok(negotiated)
}

impl Negotiated {
    /// Applies the target's answer to, or declaration of, `key`.
    fn take(&mut self, options: &InitiatorOptions, key: &str, value: &str) -> Result<()> {
        let refusal = || ClientError::Protocol(format!("{key}={value}"));
        let wrong = || Err(refusal());
        let number = |low: u32, high: u32| match value.parse::<u32>() {
            Ok(number) if (low..=high).contains(&number) => Ok(number),
            _ => Err(refusal()),
        };
        let flag = || match value {
            "Yes" => Ok(true),
            "No" => Ok(false),
            _ => Err(refusal()),
        };
        match key {
            "HeaderDigest" => check_digest(key, options.digests.header, value)?,
            "DataDigest" => check_digest(key, options.digests.data, value)?,
            "InitialR2T" => self.initial_r2t = flag()? || options.initial_r2t,
            "ImmediateData" => self.immediate_data = flag()? && options.immediate_data,
            "MaxRecvDataSegmentLength" => self.data_segment_bytes = number(512, (1 << 24) - 1)?,
            "MaxBurstLength" => self.max_burst_bytes = number(512, options.max_burst_bytes)?,
            "FirstBurstLength" => self.first_burst_bytes = number(512, options.first_burst_bytes)?,
            "MaxConnections" | "MaxOutstandingR2T" => _ = number(1, 1)?,
            "ErrorRecoveryLevel" => _ = number(0, 0)?,
            "DefaultTime2Wait" => _ = number(2, 3600)?,
            "DefaultTime2Retain" => _ = number(0, 0)?,
            "DataPDUInOrder" | "DataSequenceInOrder" if !flag()? => return wrong(),
            "DataPDUInOrder" | "DataSequenceInOrder" => {}
            "TargetPortalGroupTag" => _ = number(0, 65_535)?,
            "TargetAlias" | "TargetAddress" => {}
            _ => return protocol(format!("the key {key}, which was not offered")),
        }
        Ok(())
    }
}

/// Checks the target's answer to a digest key.
fn check_digest(key: &str, wanted: bool, value: &str) -> Result<()> {
    match value {
        _ if value == digest(wanted) => Ok(()),
        "None" | "Reject" => Err(ClientError::Setup(format!("the target does not agree to {key}=CRC32C"))),
        _ => protocol(format!("{key}={value}")),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn options() -> InitiatorOptions {
        InitiatorOptions::new("127.0.0.1:3260", "iqn.2026-01.test:fake")
    }

    fn answers(pairs: &[(&str, &str)]) -> Vec<u8> {
        let mut text = Text::default();
        pairs.iter().for_each(|(key, value)| text.put(key, value));
        text.into_bytes()
    }

    #[test]
    fn unanswered_keys_keep_their_defaults() {
        let negotiated = agree(&options(), &answers(&[("TargetPortalGroupTag", "1")])).unwrap();
        assert_eq!(negotiated.digests, Digests::NONE);
        assert!(negotiated.initial_r2t && negotiated.immediate_data);
        assert_eq!((negotiated.first_burst_bytes, negotiated.max_burst_bytes), (65_536, 262_144));
        assert_eq!(negotiated.data_segment_bytes, 8192);
    }

    #[test]
    fn target_answers_determine_the_parameters() {
        let pairs = [
            ("InitialR2T", "No"),
            ("ImmediateData", "No"),
            ("MaxRecvDataSegmentLength", "65536"),
            ("FirstBurstLength", "8192"),
            ("MaxBurstLength", "131072"),
        ];
        let negotiated = agree(&options(), &answers(&pairs)).unwrap();
        assert!(!negotiated.initial_r2t && !negotiated.immediate_data);
        assert_eq!((negotiated.first_burst_bytes, negotiated.max_burst_bytes), (8192, 131_072));
        assert_eq!(negotiated.data_segment_bytes, 65_536);
    }

    #[test]
    fn answers_outside_the_offer_are_rejected() {
        for pair in [
            ("HeaderDigest", "CRC32C"),
            ("MaxBurstLength", "16777215"),
            ("MaxBurstLength", "511"),
            ("ErrorRecoveryLevel", "2"),
            ("MaxConnections", "4"),
            ("ImmediateData", "maybe"),
            ("DataPDUInOrder", "No"),
            ("IFMarker", "No"),
        ] {
            let error = agree(&options(), &answers(&[pair])).unwrap_err();
            assert!(matches!(error, ClientError::Protocol(_)), "{pair:?}: {error}");
        }
        let twice = answers(&[("MaxConnections", "1"), ("MaxConnections", "1")]);
        assert!(agree(&options(), &twice).is_err());
    }

    #[test]
    fn requested_digest_must_be_granted() {
        let asked = InitiatorOptions { digests: Digests::BOTH, ..options() };
        assert!(agree(&asked, &answers(&[])).is_err());
        let none = answers(&[("HeaderDigest", "None"), ("DataDigest", "CRC32C")]);
        assert!(matches!(agree(&asked, &none), Err(ClientError::Setup(_))));
        let both = answers(&[("HeaderDigest", "CRC32C"), ("DataDigest", "CRC32C")]);
        assert_eq!(agree(&asked, &both).unwrap().digests, Digests::BOTH);
    }
}
