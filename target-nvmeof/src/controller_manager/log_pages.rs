//! Get Log Page (Base, section 5.16): command handling, and the log pages without a module of their own.

use std::time::Duration;

use ashlar_env::clock::Instant;
use zerocopy::{FromZeros, IntoBytes};

use crate::wire::identify::CSI_NVM;
use crate::wire::log::{ANA_GROUPS_ONLY, GetLogPage, SmartLog, lid};
use crate::wire::{Sqe, Status, sqe};

use super::controller::{Controller, ControllerKey};
use super::events::{ChangedNamespaces, Event};
use super::features::known_features;
use super::identify::padded;
use super::reservation::NSID_ALL;
use super::response::{Outcome, Response};
use super::{ControllerManager, ana, discovery};

/// Pages of I/O controllers.
const PAGES_IO: [u8; 9] = [
    lid::SUPPORTED,
    lid::ERRORS,
    lid::SMART,
    lid::FIRMWARE,
    lid::CHANGED_NAMESPACES,
    lid::EFFECTS,
    lid::ANA,
    lid::FEATURE_EFFECTS,
    lid::RESERVATION,
];
/// Pages of discovery controllers.
const PAGES_DISCOVERY: [u8; 3] = [lid::SUPPORTED, lid::ERRORS, lid::DISCOVERY];

/// The requested part of a log page, and the size of the entire page.
struct Window {
    bytes: Vec<u8>,
    page_bytes: u64,
}

impl ControllerManager {
    /// Executes Get Log Page.
    pub(super) fn get_log_page(&mut self, key: ControllerKey, sqe: &Sqe, now: Instant) -> Outcome {
        let command = sqe.as_get_log_page();
        let controller = self.controller(key);
        let pages: &[u8] = if controller.discovery { &PAGES_DISCOVERY } else { &PAGES_IO };
        if !pages.contains(&command.lid) {
            return Err(Status::INVALID_LOG_PAGE);
        }
        if !command.offset.is_multiple_of(4) || command.offset_is_index {
            return Err(Status::INVALID_FIELD);
        }
        let window = self.window(controller, sqe, &command, now)?;
        if !command.retain_event {
            self.clear_on_read(key, &command, window.page_bytes);
        }
        Ok(Response::data(&window.bytes, command.bytes as u32).into())
    }

    fn window(
        &self,
        controller: &Controller,
        sqe: &Sqe,
        command: &GetLogPage,
        now: Instant,
    ) -> Result<Window, Status> {
        // `data_transfer` has bounded the length by MDTS.
        let offset = command.offset;
        let bytes = command.bytes as u32;
        if command.lid == lid::DISCOVERY {
            let records = discovery::records(&self.targets, controller);
            let page_bytes = discovery::log_bytes(records.len());
            if offset > page_bytes {
                return Err(Status::INVALID_FIELD);
            }
            let bytes = discovery::window(&records, self.discovery_generation, offset, bytes);
            return Ok(Window { bytes, page_bytes });
        }
        let page = self.page(controller, sqe, command, now)?;
        let page_bytes = page.len() as u64;
        // Hosts that read the ANA log page in pieces (nvme-cli) assume the maximum size derived from Identify
        // Controller. Bytes beyond the current size read as zeros.
        let offset_max = if command.lid == lid::ANA { ana::PAGE_BYTES_MAX } else { page_bytes };
        if offset > offset_max {
            return Err(Status::INVALID_FIELD);
        }
        let end = offset.saturating_add(bytes.into()).min(page_bytes);
        let start = offset.min(end);
        Ok(Window { bytes: page[start as usize..end as usize].to_vec(), page_bytes })
    }

    /// Builds an entire log page.
    fn page(
        &self,
        controller: &Controller,
        sqe: &Sqe,
        command: &GetLogPage,
        now: Instant,
    ) -> Result<Vec<u8>, Status> {
        let subsystem = self.subsystem_of(controller.key);
        Ok(match command.lid {
            lid::SUPPORTED if controller.discovery => supported(&PAGES_DISCOVERY),
            lid::SUPPORTED => supported(&PAGES_IO),
            lid::ERRORS => controller.errors.page(),
            lid::SMART if !matches!(sqe.nsid.get(), 0 | NSID_ALL) => return Err(Status::INVALID_FIELD),
            lid::SMART => self.smart(controller, now),
            lid::FIRMWARE => firmware(&self.config.firmware),
            lid::CHANGED_NAMESPACES => {
                let mut page = controller.events.changed.page();
                page.resize(ChangedNamespaces::MAX * 4, 0);
                page
            }
            lid::EFFECTS if command.csi != CSI_NVM => return Err(Status::INVALID_FIELD),
            lid::EFFECTS => effects(),
            lid::ANA => {
                let subsystem = subsystem.ok_or(Status::INVALID_LOG_PAGE)?;
                let state = self.subsystems.get(&controller.subsystem).ok_or(Status::INTERNAL_ERROR)?;
                ana::page(subsystem, state, command.specific & ANA_GROUPS_ONLY != 0)
            }
            lid::FEATURE_EFFECTS => {
                feature_effects(subsystem.is_some_and(|subsystem| subsystem.volatile_cache))
            }
            lid::RESERVATION => controller.notifications.page(),
            _ => return Err(Status::INVALID_LOG_PAGE),
        })
    }

    /// Handles a read with RAE = 0: clears the event and, for clear-on-read log pages, the entries returned.
    fn clear_on_read(&mut self, key: ControllerKey, command: &GetLogPage, page_bytes: u64) {
        let controller = self.controller_mut(key);
        let end = command.offset.saturating_add(command.bytes);
        let entire_page = command.offset == 0 && end >= page_bytes;
        controller.events.log_read(command.lid, entire_page);
        match command.lid {
            lid::CHANGED_NAMESPACES if end >= controller.events.changed.page().len() as u64 => {
                controller.events.changed.clear();
            }
            // The count, type and NSID are in the first 16 bytes.
            lid::RESERVATION if command.offset == 0 && end >= 16 && controller.notifications.pop() => {
                controller.events.raise(Event::Reservation);
            }
            _ => {}
        }
    }

    /// Builds the SMART / Health Information log page (Base, section 5.16.1.3). Counters cover the subsystem
    /// since node startup, because a controller lasts only as long as its connection. No temperature is
    /// reported, and Available Spare is constant.
    fn smart(&self, controller: &Controller, now: Instant) -> Vec<u8> {
        const UNIT_BYTES: u64 = 512 * 1000;
        let hours = now.since(self.started).as_secs() / Duration::from_secs(3600).as_secs();
        let state = self.subsystems.get(&controller.subsystem);
        let mut traffic = state.map(|state| state.retired).unwrap_or_default();
        let mut media_errors = state.map_or(0, |state| state.retired_media_errors);
        for other in self.controllers.values().filter(|other| other.subsystem == controller.subsystem) {
            traffic.add(&other.shared);
            media_errors += other.errors.media;
        }
        let log = SmartLog {
            available_spare: 100,
            data_units_read: u128::from(traffic.bytes_read.div_ceil(UNIT_BYTES)).into(),
            data_units_written: u128::from(traffic.bytes_written.div_ceil(UNIT_BYTES)).into(),
            host_reads: u128::from(traffic.read_commands).into(),
            host_writes: u128::from(traffic.write_commands).into(),
            power_on_hours: u128::from(hours).into(),
            media_errors: u128::from(media_errors).into(),
            error_entries: u128::from(controller.errors.count).into(),
            ..SmartLog::new_zeroed()
        };
        log.as_bytes().to_vec()
    }
}

/// Builds a page of `entries` 32-bit values from (index, value) pairs.
fn table(entries: usize, set: impl IntoIterator<Item = (usize, u32)>) -> Vec<u8> {
    let mut page = vec![0; entries * 4];
    for (index, value) in set {
        page[index * 4..][..4].copy_from_slice(&u32::to_le_bytes(value));
    }
    page
}

/// Builds the Supported Log Pages log page (Base, section 5.16.1.1).
fn supported(pages: &[u8]) -> Vec<u8> {
    const LSUPP: u32 = 1;
    table(256, pages.iter().map(|&lid| (usize::from(lid), LSUPP)))
}

/// Builds the Firmware Slot Information log page (Base, section 5.16.1.4), with one active slot.
fn firmware(revision: &str) -> Vec<u8> {
    let mut page = vec![0; 512];
    page[0] = 1;
    page[8..16].copy_from_slice(&padded::<8>(revision));
    page
}

/// Builds the Commands Supported and Effects log page (Base, section 5.16.1.6): admin, then I/O commands.
fn effects() -> Vec<u8> {
    const CSUPP: u32 = 1;
    /// Logical Block Content Change.
    const LBCC: u32 = 1 << 1;
    const IO: usize = 256;
    let admin = [
        sqe::admin::GET_LOG_PAGE,
        sqe::admin::IDENTIFY,
        sqe::admin::ABORT,
        sqe::admin::SET_FEATURES,
        sqe::admin::GET_FEATURES,
        sqe::admin::ASYNC_EVENT,
        sqe::admin::KEEP_ALIVE,
    ];
    let non_modifying = [
        sqe::io::FLUSH,
        sqe::io::READ,
        sqe::io::COMPARE,
        sqe::io::VERIFY,
        sqe::io::RESERVATION_REGISTER,
        sqe::io::RESERVATION_REPORT,
        sqe::io::RESERVATION_ACQUIRE,
        sqe::io::RESERVATION_RELEASE,
    ];
    let modifying = [sqe::io::WRITE, sqe::io::WRITE_ZEROES, sqe::io::DATASET_MANAGEMENT, sqe::io::COPY];
    let entries = (admin.into_iter().map(|opcode| (usize::from(opcode), CSUPP)))
        .chain(non_modifying.into_iter().map(|opcode| (IO + usize::from(opcode), CSUPP)))
        .chain(modifying.into_iter().map(|opcode| (IO + usize::from(opcode), CSUPP | LBCC)));
    table(1024, entries)
}

/// Builds the Feature Identifiers Supported and Effects log page (Base, section 5.16.1.19).
fn feature_effects(volatile_cache: bool) -> Vec<u8> {
    const FSUPP: u32 = 1;
    table(256, known_features(volatile_cache).map(|feature| (usize::from(feature), FSUPP)))
}
