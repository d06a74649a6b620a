//! Get Features and Set Features (Base, sections 5.15 and 5.27).

use ashlar_env::clock::Instant;
use zerocopy::IntoBytes;

use crate::wire::feature::{HOST_BEHAVIOR_BYTES, HOST_ID_BYTES, Select, TIMESTAMP_BYTES, Timestamp, fid};
use crate::wire::{Sqe, Status};

use super::ControllerManager;
use super::controller::ControllerKey;
use super::keep_alive::round_timeout;
use super::reservation::Persistence;
use super::response::{Outcome, Response};

/// Default over-temperature threshold, which is never reached.
const NO_OVER_TEMPERATURE: u16 = 0xFFFF;
/// Number of defined bytes in Host Behavior Support: ACRE, ETDAS, LBAFEE.
const BEHAVIORS: usize = 3;

/// Feature values set by the host. Values without effect are stored too, because hosts read them back.
#[derive(Debug)]
pub(super) struct Features {
    arbitration: u32,
    over_temperature: u16,
    under_temperature: u16,
    error_recovery: u32,
    write_atomicity: u32,
    host_behavior: [u8; BEHAVIORS],
    timestamp: Clock,
}

/// The Timestamp feature, which advances from the value last set.
#[derive(Clone, Copy, Debug)]
struct Clock {
    milliseconds: u64,
    at: Instant,
    set_by_host: bool,
}

impl Features {
    pub fn new(now: Instant) -> Self {
        Self {
            arbitration: 0,
            over_temperature: NO_OVER_TEMPERATURE,
            under_temperature: 0,
            error_recovery: 0,
            write_atomicity: 0,
            host_behavior: [0; BEHAVIORS],
            timestamp: Clock { milliseconds: 0, at: now, set_by_host: false },
        }
    }
}

impl Clock {
    fn read(&self, now: Instant) -> Timestamp {
        let elapsed = now.since(self.at).as_millis() as u64;
        let milliseconds = self.milliseconds.wrapping_add(elapsed).to_le_bytes();
        Timestamp {
            milliseconds: *milliseconds.first_chunk().expect("a u64 has at least 6 bytes"),
            attributes: u8::from(self.set_by_host) << 1,
            reserved: 0,
        }
    }

    fn set(data: &[u8], now: Instant) -> Result<Self, Status> {
        let milliseconds = data.first_chunk::<6>().ok_or(Status::DATA_SGL_LENGTH_INVALID)?;
        let mut wide = [0; 8];
        wide[..6].copy_from_slice(milliseconds);
        Ok(Self { milliseconds: u64::from_le_bytes(wide), at: now, set_by_host: true })
    }
}

/// Returns a feature's supported capabilities (DW0 for SEL = 011b), or `None` if it is not supported.
fn capabilities(feature: u8, discovery: bool, volatile_cache: bool) -> Option<u32> {
    const NAMESPACE_SPECIFIC: u32 = 1 << 1;
    const CHANGEABLE: u32 = 1 << 2;
    if discovery {
        return matches!(feature, fid::ASYNC_EVENTS | fid::KEEP_ALIVE).then_some(CHANGEABLE);
    }
    Some(match feature {
        fid::WRITE_CACHE if volatile_cache => 0,
        fid::HOST_ID => 0,
        fid::RESERVATION_MASK | fid::RESERVATION_PERSISTENCE => NAMESPACE_SPECIFIC | CHANGEABLE,
        fid::ARBITRATION
        | fid::POWER
        | fid::TEMPERATURE
        | fid::ERROR_RECOVERY
        | fid::QUEUES
        | fid::WRITE_ATOMICITY
        | fid::ASYNC_EVENTS
        | fid::TIMESTAMP
        | fid::KEEP_ALIVE
        | fid::HOST_BEHAVIOR => CHANGEABLE,
        _ => return None,
    })
}

/// Returns the features of I/O controllers, for the Feature Identifiers Supported and Effects log page.
pub(super) fn known_features(volatile_cache: bool) -> impl Iterator<Item = u8> {
    (0..=u8::MAX).filter(move |&feature| capabilities(feature, false, volatile_cache).is_some())
}

/// Returns true if THSEL selects the under-temperature threshold. Fails with Invalid Field in Command for a
/// reserved THSEL or an individual sensor: only the composite temperature exists.
fn is_under_temperature(cdw11: u32) -> Result<bool, Status> {
    let sensor = cdw11 >> 16 & 0xF;
    let kind = cdw11 >> 20 & 3;
    if !matches!(sensor, 0 | 0xF) || kind > 1 {
        return Err(Status::INVALID_FIELD);
    }
    Ok(kind == 1)
}

/// Encodes `granted` as NSQA and NCQA, the two 0's based halves of DW0 of Number of Queues.
const fn queues(granted: u16) -> u32 {
    let last = granted.saturating_sub(1) as u32;
    last << 16 | last
}

impl ControllerManager {
    fn feature_capabilities(&self, key: ControllerKey, feature: u8) -> Result<u32, Status> {
        let controller = self.controller(key);
        let volatile_cache = self.subsystem_of(key).is_some_and(|subsystem| subsystem.volatile_cache);
        capabilities(feature, controller.discovery, volatile_cache).ok_or(Status::INVALID_FIELD)
    }

    /// Executes Get Features.
    pub(super) fn get_features(&mut self, key: ControllerKey, sqe: &Sqe, now: Instant) -> Outcome {
        let feature = sqe.cdw10.get() as u8;
        let capabilities = self.feature_capabilities(key, feature)?;
        match Select::from_cdw10(sqe.cdw10.get()).ok_or(Status::INVALID_FIELD)? {
            Select::Current if feature == fid::RESERVATION_PERSISTENCE => {
                self.reservation_persistence(key, sqe, Persistence::Get)
            }
            Select::Current => self.current_feature(key, sqe, feature, now),
            // No feature is saveable, so the saved value is the default.
            Select::Default | Select::Saved => self.default_feature(key, sqe, feature, now),
            Select::Capabilities => {
                let data = sqe.sgl.length.get();
                let response = if data == 0 { Response::DONE } else { Response::data(&[], data) };
                Ok(Response { dw0: capabilities, ..response }.into())
            }
        }
    }

    fn current_feature(&self, key: ControllerKey, sqe: &Sqe, feature: u8, now: Instant) -> Outcome {
        let controller = self.controller(key);
        let features = &controller.features;
        let value = match feature {
            fid::ARBITRATION => features.arbitration,
            fid::POWER => 0,
            fid::TEMPERATURE if is_under_temperature(sqe.cdw11.get())? => features.under_temperature.into(),
            fid::TEMPERATURE => features.over_temperature.into(),
            fid::ERROR_RECOVERY => features.error_recovery,
            fid::WRITE_CACHE => 1,
            fid::QUEUES => queues(controller.io_queues_allocated),
            fid::WRITE_ATOMICITY => features.write_atomicity,
            fid::ASYNC_EVENTS => controller.events.configuration,
            fid::KEEP_ALIVE => controller.keep_alive_ms,
            fid::TIMESTAMP => {
                return Ok(Response::data(features.timestamp.read(now).as_bytes(), TIMESTAMP_BYTES).into());
            }
            fid::HOST_BEHAVIOR => {
                return Ok(Response::data(&features.host_behavior, HOST_BEHAVIOR_BYTES).into());
            }
            fid::HOST_ID => return host_id(&controller.connect_host_id.0, sqe),
            fid::RESERVATION_MASK => return self.get_reservation_mask(key, sqe.nsid.get()),
            _ => return Err(Status::INVALID_FIELD),
        };
        Ok(Response::value(value).into())
    }

    fn default_feature(&self, key: ControllerKey, sqe: &Sqe, feature: u8, now: Instant) -> Outcome {
        let value = match feature {
            fid::TEMPERATURE if !is_under_temperature(sqe.cdw11.get())? => NO_OVER_TEMPERATURE.into(),
            fid::WRITE_CACHE => 1,
            fid::QUEUES => queues(self.config.limits.io_queues_max),
            fid::TIMESTAMP => {
                return Ok(Response::data(
                    Features::new(now).timestamp.read(now).as_bytes(),
                    TIMESTAMP_BYTES,
                )
                .into());
            }
            fid::HOST_BEHAVIOR => return Ok(Response::data(&[], HOST_BEHAVIOR_BYTES).into()),
            fid::HOST_ID => return host_id(&self.controller(key).connect_host_id.0, sqe),
            _ => 0,
        };
        Ok(Response::value(value).into())
    }

    /// Executes Set Features.
    pub(super) fn set_features(
        &mut self,
        key: ControllerKey,
        sqe: &Sqe,
        data: &[u8],
        now: Instant,
    ) -> Outcome {
        const SAVE: u32 = 1 << 31;
        let feature = sqe.cdw10.get() as u8;
        let value = sqe.cdw11.get();
        self.feature_capabilities(key, feature)?;
        if sqe.cdw10.get() & SAVE != 0 {
            return Err(Status::FEATURE_NOT_SAVEABLE);
        }
        match feature {
            fid::QUEUES => return self.set_queues(key, value),
            fid::KEEP_ALIVE => {
                self.controller_mut(key).keep_alive_ms = round_timeout(value);
                self.restart_keep_alive(key, now);
            }
            fid::ASYNC_EVENTS => self.controller_mut(key).events.configure(value)?,
            fid::TIMESTAMP => self.controller_mut(key).features.timestamp = Clock::set(data, now)?,
            fid::RESERVATION_MASK => return self.set_reservation_mask(key, sqe),
            fid::RESERVATION_PERSISTENCE => {
                return self.reservation_persistence(key, sqe, Persistence::Set);
            }
            // The Host Identifier is fixed by Connect.
            fid::HOST_ID => return Err(Status::COMMAND_SEQUENCE_ERROR),
            // The host cannot disable the volatile write cache.
            fid::WRITE_CACHE if value & 1 == 0 => return Err(Status::FEATURE_NOT_CHANGEABLE),
            fid::WRITE_CACHE => {}
            _ => self.controller_mut(key).features.set(feature, value, data)?,
        }
        Ok(Response::DONE.into())
    }

    fn set_queues(&mut self, key: ControllerKey, value: u32) -> Outcome {
        let submission = value as u16;
        let completion = (value >> 16) as u16;
        if submission == u16::MAX || completion == u16::MAX {
            return Err(Status::INVALID_FIELD);
        }
        let io_queues_max = self.config.limits.io_queues_max;
        let controller = self.controller_mut(key);
        if !controller.io.is_empty() {
            return Err(Status::COMMAND_SEQUENCE_ERROR);
        }
        controller.io_queues_allocated = (submission.min(completion) + 1).min(io_queues_max);
        Ok(Response::value(queues(controller.io_queues_allocated)).into())
    }
}

impl Features {
    /// Sets a feature that is only stored for Get Features and has no other effect.
    fn set(&mut self, feature: u8, value: u32, data: &[u8]) -> Result<(), Status> {
        const DULBE: u32 = 1 << 16;
        match feature {
            fid::ARBITRATION => self.arbitration = value,
            // There is one power state, 0.
            fid::POWER if value & 0x1F == 0 => {}
            fid::TEMPERATURE if is_under_temperature(value)? => self.under_temperature = value as u16,
            fid::TEMPERATURE => self.over_temperature = value as u16,
            fid::ERROR_RECOVERY if value & DULBE == 0 => self.error_recovery = value & 0xFFFF,
            fid::WRITE_ATOMICITY => self.write_atomicity = value & 1,
            fid::HOST_BEHAVIOR => {
                let behavior = data.first_chunk().ok_or(Status::DATA_SGL_LENGTH_INVALID)?;
                if behavior.iter().any(|&byte| byte > 1) {
                    return Err(Status::INVALID_FIELD);
                }
                self.host_behavior = *behavior;
            }
            _ => return Err(Status::INVALID_FIELD),
        }
        Ok(())
    }
}

/// Returns the 128-bit Host Identifier. Fabrics has no 64-bit form, so EXHID must be 1.
fn host_id(host: &[u8; 16], sqe: &Sqe) -> Outcome {
    if sqe.cdw11.get() & 1 == 0 {
        return Err(Status::INVALID_FIELD);
    }
    Ok(Response::data(host, HOST_ID_BYTES).into())
}
