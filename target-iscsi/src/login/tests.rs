//! Login tests with text-level requests. Tests of hostile inputs carry their row number in their name.

use std::collections::{BTreeMap, BTreeSet};

use super::chap::Algorithm;
use super::*;
use crate::view::{Access, Credentials, Host, Portal, Secret, Target};
use zerocopy::big_endian::{U16, U32};

const TARGET: &str = "iqn.2026-11.io.ashlar:t";
const INITIATOR: &str = "iqn.1994-05.org.host:a";
const SECRET: &[u8] = b"secret-of-host-a";
const MUTUAL: &[u8] = b"secret-of-target";
// Login flags: the transit bit, the current stage (CSG) and the next stage (NSG).
const SECURITY_TO_OPERATIONAL: u8 = 0x81;
const SECURITY: u8 = 0x00;
const OPERATIONAL_TO_FULL_FEATURE: u8 = 0x87;
const SECURITY_TO_FULL_FEATURE: u8 = 0x83;

struct FixedRng;

impl ashlar_env::Rng for FixedRng {
    fn random_u64(&self) -> u64 {
        0x0102_0304_0506_0708
    }
}

fn credentials(user: &str, secret: &[u8]) -> Credentials {
    Credentials { user: user.into(), secret: Secret::new(secret) }
}

fn targets(access: Access) -> Arc<Targets> {
    let target = Target {
        name: "iqn.2026-11.io.Ashlar:T".into(),
        alias: "alias".into(),
        access,
        listen: BTreeSet::new(),
        units: BTreeMap::new(),
        ports: BTreeMap::new(),
        port_groups: BTreeMap::new(),
        remote_nodes: Vec::new(),
        project: None,
    };
    let portal = Portal { tag: 7, listen: ([0, 0, 0, 0], 3260).into(), advertise: None };
    Arc::new(Targets { targets: [(TARGET.into(), target)].into(), portals: vec![portal] })
}

fn with_chap() -> Arc<Targets> {
    let host = Host { chap: Some(credentials("a", SECRET)), mutual: Some(credentials("t", MUTUAL)) };
    targets(Access::Hosts(BTreeMap::from([(INITIATOR.into(), host)])))
}

fn open_target() -> Arc<Targets> {
    targets(Access::any_host())
}

fn header(flags: u8) -> request::Login {
    use zerocopy::FromZeros;
    let mut header = request::Login::new_zeroed();
    (header.opcode, header.flags, header.isid) = (0x43, flags, [0x40, 0, 1, 2, 3, 4]);
    (header.itt, header.cid) = (U32::new(9), U16::new(1));
    header
}

fn login(targets: &Arc<Targets>) -> Login {
    let local = ([10, 0, 0, 1], 3260).into();
    Login::new(Arc::clone(targets), local, Challenge::generate(&FixedRng))
}

/// Sends one request; `keys` are separated by spaces.
fn send(login: &mut Login, flags: u8, keys: &str) -> Verdict {
    let text: Vec<u8> = keys.split_whitespace().flat_map(|pair| [pair.as_bytes(), b"\0"].concat()).collect();
    login.request(&header(flags), &text)
}

fn text_of(verdict: &Verdict) -> String {
    let (Verdict::Continue(response) | Verdict::Done(response, _)) = verdict else { panic!("{verdict:?}") };
    String::from_utf8(response.text.clone()).unwrap().replace('\0', " ")
}

fn identity_keys() -> String {
    format!("InitiatorName={INITIATOR} SessionType=Normal TargetName={TARGET}")
}

fn failure_status(verdict: &Verdict) -> LoginStatus {
    let (Verdict::Refuse(status) | Verdict::RefuseAfterDelay(status)) = verdict else {
        panic!("{verdict:?}")
    };
    *status
}

/// Sends the first two CHAP requests and returns the target's identifier and challenge.
fn request_challenge(login: &mut Login, algorithm: Algorithm) -> (u8, Vec<u8>) {
    let first = send(login, SECURITY, &format!("{} AuthMethod=CHAP,None", identity_keys()));
    assert_eq!(text_of(&first), "TargetPortalGroupTag=7 TargetAlias=alias AuthMethod=CHAP ");
    let text = text_of(&send(login, SECURITY, &format!("CHAP_A={}", algorithm as u8)));
    let value = |key: &str| {
        let found = text.split(' ').find_map(|pair| pair.strip_prefix(key));
        found.unwrap_or_else(|| panic!("{key} in {text}")).to_owned()
    };
    let challenge = text::binary(&value("CHAP_C="), 32).unwrap();
    assert_eq!(challenge.len(), algorithm.digest_bytes());
    (value("CHAP_I=").parse().unwrap(), challenge)
}

const ALGORITHMS: [Algorithm; 4] = [Algorithm::Md5, Algorithm::Sha1, Algorithm::Sha256, Algorithm::Sha3];

fn to_base64(bytes: &[u8]) -> String {
    const ALPHABET: &[u8] = b"ABCDEFGHIJKLMNOPQRSTUVWXYZabcdefghijklmnopqrstuvwxyz0123456789+/";
    let mut out = "0b".to_owned();
    for chunk in bytes.chunks(3) {
        let bits = (0..3).fold(0_usize, |bits, n| bits << 8 | usize::from(*chunk.get(n).unwrap_or(&0)));
        for n in 0..4 {
            let symbol = if n <= chunk.len() { ALPHABET[bits >> (18 - 6 * n) & 63] } else { b'=' };
            out.push(char::from(symbol));
        }
    }
    out
}

#[test]
fn an_open_target_is_reached_in_two_requests() {
    let mut login = login(&open_target());
    let verdict =
        send(&mut login, SECURITY_TO_OPERATIONAL, &format!("{} AuthMethod=CHAP,None", identity_keys()));
    assert_eq!(text_of(&verdict), "TargetPortalGroupTag=7 TargetAlias=alias AuthMethod=None ");
    let Verdict::Continue(response) = verdict else { panic!() };
    assert_eq!(response.flags, SECURITY_TO_OPERATIONAL);
    let keys = "HeaderDigest=CRC32C,None DataDigest=None,CRC32C MaxConnections=4 InitialR2T=No ImmediateData=Yes \
        MaxRecvDataSegmentLength=65536 MaxBurstLength=16776192 FirstBurstLength=262144 DefaultTime2Wait=0 \
        DefaultTime2Retain=0 MaxOutstandingR2T=8 DataPDUInOrder=No DataSequenceInOrder=Yes ErrorRecoveryLevel=2 \
        OFMarker=Yes X-com.example=1";
    let verdict = send(&mut login, OPERATIONAL_TO_FULL_FEATURE, keys);
    let expected = "HeaderDigest=CRC32C DataDigest=None MaxConnections=1 InitialR2T=No ImmediateData=Yes \
        MaxBurstLength=1048576 FirstBurstLength=262144 DefaultTime2Wait=2 DefaultTime2Retain=0 MaxOutstandingR2T=8 \
        DataPDUInOrder=Yes DataSequenceInOrder=Yes ErrorRecoveryLevel=0 OFMarker=No X-com.example=NotUnderstood \
        MaxRecvDataSegmentLength=262144 ";
    assert_eq!(text_of(&verdict), expected);
    let Verdict::Done(response, established) = verdict else { panic!() };
    assert_eq!(response.flags, OPERATIONAL_TO_FULL_FEATURE);
    assert_eq!(established.target.as_deref(), Some(TARGET));
    assert_eq!((established.initiator.as_str(), established.portal_tag), (INITIATOR, 7));
    let parameters = &established.parameters;
    assert!(parameters.header_digest && !parameters.data_digest && !parameters.initial_r2t);
    assert_eq!((parameters.send_segment_bytes, parameters.first_burst_bytes), (65536, 262_144));
}

#[test]
fn unsolicited_data_can_be_declined() {
    let mut login = login(&open_target()).with_unsolicited_data(false);
    send(&mut login, SECURITY_TO_OPERATIONAL, &format!("{} AuthMethod=None", identity_keys()));
    let verdict = send(&mut login, OPERATIONAL_TO_FULL_FEATURE, "InitialR2T=No ImmediateData=Yes");
    assert!(text_of(&verdict).starts_with("InitialR2T=Yes ImmediateData=No "), "{verdict:?}");
    let Verdict::Done(_, established) = verdict else { panic!() };
    assert!(established.parameters.initial_r2t && !established.parameters.immediate_data);
}

#[test]
fn first_burst_length_is_capped_by_max_burst_length() {
    let (first, longest) = ("FirstBurstLength=262144", "MaxBurstLength=16384");
    for keys in [format!("{first} {longest}"), format!("{longest} {first}")] {
        let verdict = send(
            &mut login(&open_target()),
            OPERATIONAL_TO_FULL_FEATURE,
            &format!("{} {keys}", identity_keys()),
        );
        let text = text_of(&verdict);
        assert!(
            text.contains(" FirstBurstLength=16384 ") && text.contains(" MaxBurstLength=16384 "),
            "{text}"
        );
        let Verdict::Done(_, established) = verdict else { panic!() };
        assert_eq!(established.parameters.first_burst_bytes, 16384);
    }
}

#[test]
fn any_stage_may_come_first_without_required_authentication() {
    for flags in [OPERATIONAL_TO_FULL_FEATURE, SECURITY_TO_FULL_FEATURE] {
        assert!(matches!(send(&mut login(&open_target()), flags, &identity_keys()), Verdict::Done(..)));
        let verdict = send(&mut login(&with_chap()), flags, &identity_keys());
        assert_eq!(failure_status(&verdict), LoginStatus::AuthenticationFailed);
    }
}

#[test]
fn names_are_case_insensitive() {
    let upper = identity_keys().replace(TARGET, &TARGET.to_uppercase());
    assert!(matches!(send(&mut login(&open_target()), SECURITY_TO_FULL_FEATURE, &upper), Verdict::Done(..)));
}

#[test]
fn discovery_needs_no_target() {
    let mut login = login(&with_chap());
    let keys = "InitiatorName=iqn.x SessionType=Discovery AuthMethod=None";
    assert_eq!(text_of(&send(&mut login, SECURITY_TO_OPERATIONAL, keys)), "AuthMethod=None ");
    let verdict = send(&mut login, OPERATIONAL_TO_FULL_FEATURE, "HeaderDigest=None InitialR2T=Yes");
    let expected = "HeaderDigest=None InitialR2T=Irrelevant MaxRecvDataSegmentLength=262144 ";
    assert_eq!(text_of(&verdict), expected);
    let Verdict::Done(_, established) = verdict else { panic!() };
    assert_eq!(established.target, None);
}

#[test]
fn missing_unknown_and_unauthorized_names() {
    let cases = [
        (open_target(), "SessionType=Normal", LoginStatus::MissingParameter),
        (open_target(), "InitiatorName=iqn.a", LoginStatus::MissingParameter),
        (open_target(), "InitiatorName=iqn.a TargetName=iqn.none", LoginStatus::TargetNotFound),
        (open_target(), "InitiatorName=iqn.a SessionType=Other", LoginStatus::SessionTypeNotSupported),
        (
            with_chap(),
            "InitiatorName=iqn.other TargetName=iqn.2026-11.io.ashlar:t",
            LoginStatus::NotAuthorized,
        ),
    ];
    for (targets, keys, status) in cases {
        assert_eq!(
            failure_status(&send(&mut login(&targets), SECURITY_TO_OPERATIONAL, keys)),
            status,
            "{keys}"
        );
    }
}

#[test]
fn chap_one_way_and_mutual_with_all_digests_in_both_encodings() {
    for algorithm in ALGORITHMS {
        for base64 in [false, true] {
            for mutual in [false, true] {
                let mut login = login(&with_chap());
                let (id, challenge) = request_challenge(&mut login, algorithm);
                let response = algorithm.respond(id, SECRET, &challenge);
                let encode = |bytes: &[u8]| if base64 { to_base64(bytes) } else { text::to_hex(bytes) };
                let mut keys = format!("CHAP_N=a CHAP_R={}", encode(&response));
                if mutual {
                    keys += &format!(" CHAP_I=0x11 CHAP_C={}", encode(&[5; 24]));
                }
                let verdict = send(&mut login, SECURITY_TO_OPERATIONAL, &keys);
                let expected = algorithm.respond(0x11, MUTUAL, &[5; 24]);
                let expected = format!("CHAP_N=t CHAP_R={} ", text::to_hex(&expected));
                assert_eq!(text_of(&verdict), if mutual { expected } else { String::new() });
                assert!(matches!(send(&mut login, OPERATIONAL_TO_FULL_FEATURE, ""), Verdict::Done(..)));
            }
        }
    }
}

#[test]
fn a_known_host_may_use_chap_on_an_open_target() {
    let host = Host { chap: Some(credentials("a", SECRET)), mutual: Some(credentials("", MUTUAL)) };
    let targets = targets(Access::AnyHost(Arc::new(BTreeMap::from([(INITIATOR.into(), host)]))));
    for names in [identity_keys(), format!("InitiatorName={INITIATOR} SessionType=Discovery")] {
        let offer = |method| {
            send(&mut login(&targets), SECURITY_TO_OPERATIONAL, &format!("{names} AuthMethod={method}"))
        };
        assert!(
            text_of(&offer("CHAP,None")).contains("AuthMethod=None"),
            "None is preferred if it is offered"
        );
        for (secret, good) in [(SECRET, true), (b"another secret", false)] {
            let mut login = login(&targets);
            assert!(
                text_of(&send(&mut login, SECURITY, &format!("{names} AuthMethod=CHAP"))).contains("=CHAP")
            );
            let text = text_of(&send(&mut login, SECURITY, "CHAP_A=5"));
            let value = |key: &str| text.split(' ').find_map(|pair| pair.strip_prefix(key)).unwrap();
            let challenge = text::binary(value("CHAP_C="), 32).unwrap();
            let response = Algorithm::Md5.respond(value("CHAP_I=").parse().unwrap(), secret, &challenge);
            let keys = format!("CHAP_N=a CHAP_R={} CHAP_I=1 CHAP_C=0x0102", text::to_hex(&response));
            let verdict = send(&mut login, SECURITY_TO_OPERATIONAL, &keys);
            if good {
                assert!(text_of(&verdict).starts_with("CHAP_N=iqn.2026-11.io.Ashlar:T CHAP_R="));
                assert!(matches!(send(&mut login, OPERATIONAL_TO_FULL_FEATURE, ""), Verdict::Done(..)));
            } else {
                assert_eq!(failure_status(&verdict), LoginStatus::AuthenticationFailed);
            }
        }
    }
    let stranger = format!("InitiatorName=iqn.x TargetName={TARGET} AuthMethod=CHAP");
    let verdict = send(&mut login(&targets), SECURITY_TO_OPERATIONAL, &stranger);
    assert_eq!(failure_status(&verdict), LoginStatus::AuthenticationFailed);
}

#[test]
fn a_session_is_not_admitted_after_its_access_rule_changes() {
    let verdict = send(&mut login(&open_target()), SECURITY_TO_FULL_FEATURE, &identity_keys());
    let Verdict::Done(_, established) = verdict else { panic!() };
    assert!(established.is_admitted_by(&open_target()));
    assert!(!established.is_admitted_by(&with_chap()));
    assert!(!established.is_admitted_by(&Targets::default()));
}

#[test]
fn text_may_continue_in_the_next_request() {
    let mut login = login(&open_target());
    let text = format!("{} AuthMethod=None ", identity_keys()).replace(' ', "\0");
    let (first, second) = text.as_bytes().split_at(30);
    let verdict = login.request(&header(0x40), first);
    assert_eq!(verdict, Verdict::Continue(Response { flags: 0, text: Vec::new() }));
    assert!(text_of(&login.request(&header(SECURITY_TO_OPERATIONAL), second)).contains("AuthMethod=None"));
}

#[test]
fn i01_an_unknown_key_of_64_characters() {
    let keys = format!("{} {}=1", identity_keys(), "x".repeat(64));
    assert_eq!(
        failure_status(&send(&mut login(&open_target()), SECURITY_TO_OPERATIONAL, &keys)),
        LoginStatus::InitiatorError
    );
}

#[test]
fn i02_hundreds_of_unknown_keys() {
    let mut login = login(&open_target());
    let keys: Vec<String> = (0..700).map(|n| format!("X-{n}=1")).collect();
    let verdict =
        send(&mut login, OPERATIONAL_TO_FULL_FEATURE, &format!("{} {}", identity_keys(), keys.join(" ")));
    assert_eq!(failure_status(&verdict), LoginStatus::InitiatorError);
}

#[test]
fn i03_a_text_without_its_final_nul() {
    let mut text = format!("{} X=", identity_keys()).replace(' ', "\0").into_bytes();
    text.resize(8192, b'v');
    assert_eq!(
        failure_status(&login(&open_target()).request(&header(SECURITY_TO_OPERATIONAL), &text)),
        LoginStatus::InitiatorError
    );
}

/// Computes a CHAP_R value from an identifier and a challenge.
type Respond<'a> = dyn Fn(u8, &[u8]) -> String + 'a;

#[test]
fn i04_wrong_responses() {
    for algorithm in ALGORITHMS {
        let right = |id, challenge: &[u8]| algorithm.respond(id, SECRET, challenge);
        let longer = |id, challenge: &[u8]| text::to_hex(&[&right(id, challenge)[..], &[0; 2]].concat());
        let cases: [&Respond<'_>; 10] = [
            &longer,
            &|_, _| to_base64(&[0; 48]),
            &|_, _| text::to_hex(&[0; 2000]),
            &|_, _| "0xABC".into(),
            &|_, _| "0x".into(),
            &|_, _| "0xZZ".into(),
            &|_, _| "0b!!!!".into(),
            &|id, challenge| text::to_hex(&right(id, challenge)[1..]),
            &|id, challenge| text::to_hex(&algorithm.respond(id, b"another secret", challenge)),
            &|id, challenge| text::to_hex(&right(id, challenge)).split_off(2),
        ];
        for (n, case) in cases.iter().enumerate() {
            let mut login = login(&with_chap());
            let (id, challenge) = request_challenge(&mut login, algorithm);
            let verdict = send(
                &mut login,
                SECURITY_TO_OPERATIONAL,
                &format!("CHAP_N=a CHAP_R={}", case(id, &challenge)),
            );
            assert_eq!(verdict, Verdict::RefuseAfterDelay(LoginStatus::AuthenticationFailed), "case {n}");
        }
    }
}

/// The initiator gets the same status for all these failures, so the log must distinguish them.
#[test]
fn the_reason_for_a_chap_failure_is_reported() {
    let report = |keys: &[&str]| {
        let mut login = login(&with_chap());
        let last = keys.iter().map(|keys| send(&mut login, SECURITY, keys)).last().unwrap();
        let report = login.refused(failure_status(&last));
        assert_eq!((report.initiator.as_str(), report.target.as_str()), (INITIATOR, TARGET));
        report.reason
    };
    let offer = |methods: &str| format!("{} AuthMethod={methods}", identity_keys());
    assert_eq!(report(&[&offer("None")]), security::CHAP_REQUIRED);
    let chap = offer("CHAP");
    let with = |user| format!("CHAP_N={user} CHAP_R=0x{}", "00".repeat(16));
    assert!(report(&[&chap, "CHAP_A=5", &with("a")]).contains("wrong secret"));
    assert!(report(&[&chap, "CHAP_A=5", &with("b")]).contains("user name"));
    assert!(report(&[&chap, "CHAP_A=99"]).contains("no hash"));
}

/// Completes CHAP with the correct response and the additional keys `more`.
fn finish_with(more: &str, user: &str) -> Verdict {
    let mut login = login(&with_chap());
    let (id, challenge) = request_challenge(&mut login, Algorithm::Md5);
    let response = text::to_hex(&Algorithm::Md5.respond(id, SECRET, &challenge));
    let more = more.replace("{own}", &text::to_hex(&challenge));
    send(&mut login, SECURITY_TO_OPERATIONAL, &format!("{user} CHAP_R={response} {more}"))
}

#[test]
fn i05a_numbers_out_of_range() {
    let long = format!("CHAP_I=1 CHAP_C=0x{}", "00".repeat(1025));
    let cases =
        ["CHAP_I=256 CHAP_C=0x01", "CHAP_I=-1 CHAP_C=0x01", "CHAP_I=0x100 CHAP_C=0x01", "CHAP_C=0x01", &long];
    for more in cases {
        assert_eq!(
            failure_status(&finish_with(more, "CHAP_N=a")),
            LoginStatus::AuthenticationFailed,
            "{more}"
        );
    }
    let mut login = login(&with_chap());
    send(&mut login, SECURITY, &format!("{} AuthMethod=CHAP", identity_keys()));
    assert_eq!(
        failure_status(&send(&mut login, SECURITY, "CHAP_A=0,999")),
        LoginStatus::AuthenticationFailed
    );
}

#[test]
fn i05b_a_reflected_challenge_and_a_missing_name() {
    let reflected = finish_with("CHAP_I=1 CHAP_C={own}", "CHAP_N=a");
    assert_eq!(failure_status(&reflected), LoginStatus::AuthenticationFailed);
    assert_eq!(failure_status(&finish_with("", "")), LoginStatus::AuthenticationFailed);
}

#[test]
fn i05c_a_name_that_looks_like_a_number() {
    assert_eq!(failure_status(&finish_with("", "CHAP_N=0x61")), LoginStatus::AuthenticationFailed);
    let host = Host { chap: Some(credentials("0x61", SECRET)), mutual: None };
    let targets = targets(Access::Hosts(BTreeMap::from([(INITIATOR.into(), host)])));
    let mut login = login(&targets);
    let (id, challenge) = request_challenge(&mut login, Algorithm::Md5);
    let response = text::to_hex(&Algorithm::Md5.respond(id, SECRET, &challenge));
    let verdict = send(&mut login, SECURITY_TO_OPERATIONAL, &format!("CHAP_N=0x61 CHAP_R={response}"));
    assert!(matches!(verdict, Verdict::Continue(_)));
}

#[test]
fn i06_invalid_stages_and_fields() {
    let skip = send(
        &mut login(&with_chap()),
        SECURITY_TO_FULL_FEATURE,
        &format!("{} AuthMethod=None", identity_keys()),
    );
    assert_eq!(failure_status(&skip), LoginStatus::AuthenticationFailed);
    for flags in [0x08, 0x8B, 0xC1, 0x80, 0x82, 0x85, 0x84] {
        let verdict = send(&mut login(&open_target()), flags, &identity_keys());
        assert_eq!(failure_status(&verdict), LoginStatus::InitiatorError, "{flags:02x}");
    }
    let changes: [&dyn Fn(&mut request::Login); 6] = [
        &|header| header.itt = U32::new(10),
        &|header| header.isid[5] ^= 1,
        &|header| header.version_max = 1,
        &|header| header.tsih = U16::new(1),
        &|header| header.cid = U16::new(2),
        &|header| header.flags = SECURITY_TO_OPERATIONAL,
    ];
    for change in changes {
        let mut login = login(&open_target());
        send(&mut login, SECURITY_TO_OPERATIONAL, &identity_keys());
        let mut header = header(OPERATIONAL_TO_FULL_FEATURE);
        change(&mut header);
        assert_eq!(failure_status(&login.request(&header, b"")), LoginStatus::InitiatorError);
    }
    let mut newer = header(SECURITY_TO_OPERATIONAL);
    (newer.version_min, newer.version_max) = (1, 2);
    assert_eq!(failure_status(&login(&open_target()).request(&newer, b"")), LoginStatus::UnsupportedVersion);
}

#[test]
fn i08a_long_requests() {
    let verdict = login(&open_target()).request(&header(SECURITY_TO_OPERATIONAL), &[0; 8193]);
    assert_eq!(failure_status(&verdict), LoginStatus::InitiatorError);
    let mut login = login(&open_target());
    for round in 0.. {
        let verdict = login.request(&header(0x40), &[b'x'; 8192]);
        if matches!(verdict, Verdict::Refuse(LoginStatus::InitiatorError)) {
            assert_eq!(round, 2, "at most 16 KiB of text is buffered");
            return;
        }
    }
}

#[test]
fn the_text_of_all_requests_of_a_login_is_bounded() {
    for (excess_bytes, is_accepted) in [(0, true), (1, false), (2, false)] {
        let mut login = login(&open_target());
        let identity = identity_keys();
        send(&mut login, SECURITY, &identity);
        let padding = vec![0; LOGIN_BYTES_MAX - (identity.len() + 1) + excess_bytes];
        let verdict =
            padding.chunks(TEXT_BYTES_MAX).map(|text| login.request(&header(SECURITY), text)).last();
        assert_eq!(matches!(verdict, Some(Verdict::Continue(_))), is_accepted, "{excess_bytes}: {verdict:?}");
    }
}

#[test]
fn a_login_that_has_guessed_no_secret_is_refused_without_a_delay() {
    let keys = format!("{} AuthMethod=None", identity_keys());
    let verdict = send(&mut login(&with_chap()), SECURITY_TO_OPERATIONAL, &keys);
    assert_eq!(verdict, Verdict::Refuse(LoginStatus::AuthenticationFailed));
}

#[test]
fn the_debug_output_of_credentials_hides_the_secret() {
    assert_eq!(format!("{:?}", credentials("a", SECRET)), r#"Credentials { user: "a", secret: (secret) }"#);
}

#[test]
fn i08c_too_many_requests_and_broken_pairs() {
    let mut many = login(&open_target());
    send(&mut many, SECURITY, &identity_keys());
    for _ in 1..LOGIN_REQUESTS_MAX {
        assert!(matches!(send(&mut many, SECURITY, ""), Verdict::Continue(_)));
    }
    assert_eq!(send(&mut many, SECURITY, ""), Verdict::Refuse(LoginStatus::InitiatorError));
    for keys in ["novalue", "X=1 X=2", "InitialR2T=Yes InitialR2T=Yes"] {
        let verdict =
            send(&mut login(&open_target()), SECURITY_TO_OPERATIONAL, &format!("{} {keys}", identity_keys()));
        assert_eq!(failure_status(&verdict), LoginStatus::InitiatorError, "{keys}");
    }
    let inside = b"InitiatorName=iqn.a\0Tar\0getName=b\0";
    assert_eq!(
        failure_status(&login(&open_target()).request(&header(SECURITY_TO_OPERATIONAL), inside)),
        LoginStatus::InitiatorError
    );
}

/// libiscsi repeats the names if it has a secret that the target does not request.
#[test]
fn identity_keys_may_be_repeated() {
    let again = |keys: &str| {
        let mut login = login(&open_target());
        send(&mut login, SECURITY_TO_OPERATIONAL, &format!("{} AuthMethod=CHAP,None", identity_keys()));
        send(&mut login, OPERATIONAL_TO_FULL_FEATURE, keys)
    };
    assert!(matches!(again(&identity_keys()), Verdict::Done(..)));
    for other in ["InitiatorName=iqn.x", "TargetName=iqn.x", "SessionType=Discovery", "AuthMethod=CHAP,None"]
    {
        assert_eq!(failure_status(&again(other)), LoginStatus::InitiatorError, "{other}");
    }
}

proptest::proptest! {
    /// No sequence of keys and stages logs in to a target that requires CHAP without the secret.
    #[test]
    fn no_login_succeeds_without_the_secret(
        requests in proptest::collection::vec((
            proptest::sample::select(vec![0x00, 0x81, 0x83, 0x87, 0x04, 0x40]),
            proptest::collection::vec(proptest::sample::select(vec![
                "AuthMethod=CHAP", "AuthMethod=None", "CHAP_A=5", "CHAP_N=a", "CHAP_R=0x00112233445566778899aabbccddeeff",
                "CHAP_I=1", "CHAP_C=0x0102", "InitialR2T=No", "SessionType=Normal", "HeaderDigest=CRC32C",
            ]), 0..5),
        ), 0..8),
    ) {
        let mut login = login(&with_chap());
        let mut first = identity_keys();
        for (flags, keys) in requests {
            let text = format!("{} {}", std::mem::take(&mut first), keys.join(" "));
            let verdict = send(&mut login, flags, &text);
            proptest::prop_assert!(!matches!(verdict, Verdict::Done(..)));
            if !matches!(verdict, Verdict::Continue(_)) {
                break;
            }
        }
    }
}

#[test]
fn a_login_at_the_wrong_portal_is_redirected() {
    let address = |text: &str| text.parse::<SocketAddr>().unwrap();
    let portal = |tag, listen: &str| Portal { tag, listen: address(listen), advertise: None };
    let at = |access: Access, listen: &str, portals: Vec<Portal>| {
        let mut targets = Arc::unwrap_or_clone(targets(access));
        targets.targets.get_mut(TARGET).unwrap().listen = BTreeSet::from([address(listen)]);
        targets.portals = portals;
        send(
            &mut login(&Arc::new(targets)),
            SECURITY_TO_OPERATIONAL,
            &format!("{} AuthMethod=None", identity_keys()),
        )
    };
    let any = Access::any_host;
    let two = || vec![portal(1, "10.0.0.1:3260"), portal(2, "10.1.0.1:3260")];
    assert_eq!(at(any(), "10.1.0.1:3260", two()), Verdict::Redirect(address("10.1.0.1:3260")));
    assert!(matches!(at(any(), "10.0.0.1:3260", two()), Verdict::Continue(_)));
    // One portal on the wildcard address.
    let all = || vec![portal(1, "0.0.0.0:3260")];
    assert_eq!(at(any(), "10.1.0.1:3260", all()), Verdict::Redirect(address("10.1.0.1:3260")));
    assert_eq!(failure_status(&at(any(), "10.1.0.1:4420", all())), LoginStatus::TargetNotFound);
    // Behind NAT: if both portals advertise the same address, a redirect would loop.
    let behind = |own: &str, other: &str| {
        let mut portals = two();
        (portals[0].advertise, portals[1].advertise) = (Some(address(own)), Some(address(other)));
        at(any(), "10.1.0.1:3260", portals)
    };
    assert_eq!(behind("192.0.2.1:3260", "192.0.2.2:3260"), Verdict::Redirect(address("192.0.2.2:3260")));
    assert_eq!(failure_status(&behind("192.0.2.1:3260", "192.0.2.1:3260")), LoginStatus::TargetNotFound);
    // An unauthorised initiator is not redirected.
    let no_hosts = Access::Hosts(BTreeMap::new());
    assert_eq!(failure_status(&at(no_hosts, "10.1.0.1:3260", two())), LoginStatus::TargetNotFound);
}

#[test]
fn a_login_is_redirected_to_another_node_if_only_that_serves_the_target() {
    let other = SocketAddr::from(([10, 0, 0, 2], 3260));
    let mut targets = Arc::unwrap_or_clone(targets(Access::any_host()));
    let target = targets.targets.get_mut(TARGET).unwrap();
    target.listen = BTreeSet::from([other]);
    target.remote_nodes = vec![crate::view::RemoteNode { portals: vec![(8, other)], port_groups: [].into() }];
    targets.portals[0].listen = ([10, 0, 0, 1], 3260).into();
    let keys = format!("{} AuthMethod=None", identity_keys());
    assert_eq!(
        send(&mut login(&Arc::new(targets)), SECURITY_TO_OPERATIONAL, &keys),
        Verdict::Redirect(other)
    );
}

#[test]
fn a_redirect_keeps_the_address_family_and_uses_what_a_portal_advertises() {
    let address = |text: &str| text.parse::<SocketAddr>().unwrap();
    let mut targets = Arc::unwrap_or_clone(open_target());
    let mut target = targets.targets[TARGET].clone();
    let (ipv6, ipv4) = (address("[fd00::1]:3260"), address("10.1.0.1:3260"));
    target.listen = [ipv6, ipv4].into();
    targets.portals = [ipv6, ipv4].map(|listen| Portal { tag: 1, listen, advertise: None }).into();
    assert_eq!(targets.redirect_address(&target, address("10.0.0.1:3260")), Some(ipv4));
    assert_eq!(targets.redirect_address(&target, address("[fd01::1]:3260")), Some(ipv6));

    // No initiator may learn an address behind the advertised one.
    targets.portals =
        vec![Portal { tag: 1, listen: address("0.0.0.0:3260"), advertise: Some(address("192.0.2.1:3260")) }];
    assert_eq!(targets.redirect_address(&target, address("10.0.0.1:3260")), None);
}
