//! Controller initialisation: disable, enable, then a sequence of admin commands (Base 2.0, 3.5.1).

use std::time::Duration;

use ashlar_env::Instant;

use super::Driver;
use super::admin::{Purpose, RecreateStep};
use super::queue::Stage;
use super::types::{EndReason, Event, Namespace, Planted};
use crate::PAGE_BYTES;
use crate::command::{Entry, admin, feature};
use crate::completion::Completion;
use crate::identify::{ControllerInfo, NAMESPACES_MAX, NamespaceInfo, active_namespaces};
use crate::layout::{ADMIN_DEPTH, DEPTHS, Layout};
use crate::platform::Platform;
use crate::register::{self, CC_ENABLE_BIT, CC_ENABLED, CC_SHUTDOWN, Cap, at};

/// The driver's lifecycle state.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum Phase {
    New,
    /// Waiting for CSTS.RDY to clear. `first` is true until this driver has enabled the controller once.
    Disabling {
        until: Instant,
        first: bool,
    },
    Enabling {
        until: Instant,
    },
    Setup(Step),
    Ready,
    ShuttingDown {
        until: Instant,
    },
    Ended(EndReason),
}

/// The admin commands of initialisation, in order.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Step {
    Identify,
    Limits,
    Queues,
    Cache,
    Events,
    Doorbells,
    /// Lists the active namespaces above this ID.
    List(u32),
    Namespace(usize),
    CreateCompletions(usize),
    CreateSubmissions(usize),
}

/// The asynchronous events to enable: health, namespace changes and firmware activation.
const EVENTS_WANTED: u32 = 0x1F | 1 << 8 | 1 << 9;

/// Maximum number of requests for the active namespace list.
const LISTS_MAX: usize = 4;

impl Driver {
    /// Advances a phase that waits on registers. Returns true if it made progress.
    pub(super) fn advance<P: Platform>(&mut self, platform: &mut P, now: Instant) -> bool {
        let phase = self.phase.clone();
        if phase == Phase::New {
            return self.begin(platform, now);
        }
        let Some(csts) = register::status(platform) else {
            self.end(platform, EndReason::Gone);
            return true;
        };
        // A controller can also fail during a reset, which loses its cache just the same.
        if csts.fatal() && self.cache_is_lost() {
            self.end(platform, EndReason::LostCache);
            return true;
        }
        match phase {
            Phase::Disabling { first, .. } if !csts.ready() => self.on_disabled(platform, now, first),
            Phase::Enabling { .. } if csts.fatal() => {
                self.reset(platform, now, "fatal controller status while enabling")
            }
            Phase::Enabling { .. } if csts.ready() => {
                if !self.admin_queue_intact(platform) && self.cache_is_lost() {
                    self.end(platform, EndReason::LostCache);
                } else {
                    self.start_step(platform, now, Step::Identify);
                }
            }
            Phase::ShuttingDown { until } if csts.shut_down() || now >= until => {
                self.end(platform, EndReason::Closed)
            }
            Phase::Disabling { until, .. } | Phase::Enabling { until } if now >= until => {
                self.end(platform, EndReason::Unresponsive);
            }
            _ => return false,
        }
        true
    }

    /// Checks the controller's capabilities and starts the first reset.
    fn begin<P: Platform>(&mut self, platform: &mut P, now: Instant) -> bool {
        let low = platform.read_register(at::CAP);
        let cap = Cap(u64::from(platform.read_register(at::CAP + 4)) << 32 | u64::from(low));
        if !register::is_present(platform.read_register(at::VS)) {
            self.end(platform, EndReason::Gone);
            return true;
        }
        let last_doorbell =
            u64::from(at::DOORBELLS) + (2 * self.queues.len() as u64 + 2) * u64::from(cap.stride_bytes());
        let unsupported = if !cap.has_nvm() {
            Some("no NVM command set")
        } else if cap.page_shift_min() != 12 {
            Some("no support for 4 KiB pages")
        } else if cap.entries_max() < u32::from(DEPTHS.0) {
            Some("a maximum queue size of 1 entry")
        } else if last_doorbell > u64::from(platform.register_bytes()) {
            Some("fewer doorbells than queues")
        } else {
            None
        };
        if platform.control_bytes() < self.config.layout.total_bytes() {
            self.end(platform, EndReason::Unsupported("less control memory than its queues need"));
        } else if let Some(unsupported) = unsupported {
            self.end(platform, EndReason::Unsupported(unsupported));
        } else {
            self.cap = cap;
            self.doorbells.stride_bytes = cap.stride_bytes();
            let depth = (u32::from(self.config.layout.depth())).min(cap.entries_max()) as u16;
            self.queues.iter_mut().for_each(|queue| queue.shrink(depth));
            self.disable(platform, now, true);
        }
        true
    }

    /// Clears CC.EN to disable the controller.
    pub(super) fn disable<P: Platform>(&mut self, platform: &mut P, now: Instant, first: bool) {
        let cc = platform.read_register(at::CC);
        platform.write_register(at::CC, cc & !CC_ENABLE_BIT & !(CC_SHUTDOWN | CC_SHUTDOWN << 1));
        self.phase = Phase::Disabling { until: now.plus(self.ready_timeout()), first };
    }

    fn ready_timeout(&self) -> Duration {
        Duration::from_millis(self.cap.timeout_ms() + 500)
    }

    /// Returns true if ASQ still holds the driver's address. ASQ survives a reset but not a power loss.
    fn admin_queue_intact<P: Platform>(&self, platform: &mut P) -> bool {
        let expected = platform.control_bus(Layout::ADMIN_SUBMISSIONS);
        platform.read_register(at::ASQ) == expected as u32
            && platform.read_register(at::ASQ + 4) == (expected >> 32) as u32
    }

    /// Returns true if a power loss now would lose acknowledged writes.
    pub(super) fn cache_is_lost(&self) -> bool {
        let trusted = self.planted(Planted::TrustLostCache);
        self.cached && !trusted && self.namespaces.iter().any(Namespace::dirty)
    }

    /// Takes back all commands from a controller that has stopped, then enables it.
    fn on_disabled<P: Platform>(&mut self, platform: &mut P, now: Instant, first: bool) {
        if !first && !self.admin_queue_intact(platform) && self.cache_is_lost() {
            self.end(platform, EndReason::LostCache);
            return;
        }
        for queue in 0..self.queues.len() {
            self.requeue_in_flight(queue, now);
            self.release(queue);
        }
        self.admin.reset(platform);
        for at in [Layout::DOORBELLS, Layout::EVENT_INDEXES] {
            platform.store(at, &[0; PAGE_BYTES]);
        }
        self.doorbells.shadow = false;
        let size = u32::from(ADMIN_DEPTH) - 1;
        platform.write_register(at::AQA, size << 16 | size);
        for (register, memory) in [(at::ASQ, Layout::ADMIN_SUBMISSIONS), (at::ACQ, Layout::ADMIN_COMPLETIONS)]
        {
            let bus = platform.control_bus(memory);
            platform.write_register(register, bus as u32);
            platform.write_register(register + 4, (bus >> 32) as u32);
        }
        platform.write_register(at::CC, CC_ENABLED);
        self.phase = Phase::Enabling { until: now.plus(self.ready_timeout()) };
    }

    /// Sends the command for `step`, skipping ahead over steps that do not apply.
    pub(super) fn start_step<P: Platform>(&mut self, platform: &mut P, now: Instant, step: Step) {
        let mut step = Some(step);
        while let Some(this) = step {
            if let Some(entry) = self.step_entry(platform, this) {
                if this == Step::Limits {
                    // If the controller returns no data, the previous Identify page must not be read as
                    // limits.
                    platform.store(Layout::IDENTIFY, &[0; PAGE_BYTES]);
                }
                self.phase = Phase::Setup(this);
                let deadline = now.plus(self.config.admin_timeout);
                self.admin.send(platform, Purpose::Setup(this), entry, deadline);
                self.deadline_check_at = self.deadline_check_at.min(deadline);
                return;
            }
            step = self.next_step(this);
        }
        self.finish_setup(now);
    }

    /// Returns the step that follows `step`, or `None` after the last.
    fn next_step(&self, step: Step) -> Option<Step> {
        // Delegated queue pairs are created later, when their read queues are ready.
        let own = |index: &usize| self.queues[*index].delegated.is_none();
        let queue = |index: usize| (index..self.queues.len()).find(own).map(Step::CreateCompletions);
        match step {
            Step::Identify => Some(Step::Limits),
            Step::Limits => Some(Step::Queues),
            Step::Queues => Some(Step::Cache),
            Step::Cache => Some(Step::Events),
            Step::Events => Some(Step::Doorbells),
            Step::Doorbells => Some(Step::List(0)),
            Step::List(_) => Some(Step::Namespace(0)),
            Step::Namespace(index) if index + 1 < self.namespaces.len() => Some(Step::Namespace(index + 1)),
            Step::Namespace(_) => queue(0),
            Step::CreateCompletions(index) => Some(Step::CreateSubmissions(index)),
            Step::CreateSubmissions(index) => queue(index + 1),
        }
    }

    fn step_entry<P: Platform>(&self, platform: &P, step: Step) -> Option<Entry> {
        let info = self.info.as_ref();
        let page = |at: usize| platform.control_bus(at);
        let identify = |cns: u32| Entry::new(admin::IDENTIFY).prps(page(Layout::IDENTIFY), 0).dword(10, cns);
        match step {
            Step::Identify => Some(identify(1)),
            Step::Limits => info?.reports_limits().then(|| identify(6)),
            Step::Queues => {
                let count = self.queues.len() as u32 - 1;
                let entry = Entry::new(admin::SET_FEATURES).dword(10, feature::QUEUES);
                Some(entry.dword(11, count << 16 | count))
            }
            Step::Cache => info?
                .volatile_cache
                .then(|| Entry::new(admin::GET_FEATURES).dword(10, feature::VOLATILE_CACHE)),
            Step::Events => {
                let wanted = EVENTS_WANTED & (info?.events | 0xFF);
                Some(Entry::new(admin::SET_FEATURES).dword(10, feature::ASYNC_EVENTS).dword(11, wanted))
            }
            Step::Doorbells => {
                let fits = (2 * self.queues.len() + 2) * self.doorbells.stride_bytes as usize <= PAGE_BYTES;
                (fits && info?.doorbell_buffer).then(|| {
                    Entry::new(admin::DOORBELL_BUFFER)
                        .prps(page(Layout::DOORBELLS), page(Layout::EVENT_INDEXES))
                })
            }
            Step::List(above) => Some(identify(2).namespace(above)),
            Step::Namespace(index) => self.namespaces.get(index).map(|ns| identify(0).namespace(ns.nsid)),
            Step::CreateCompletions(index) => Some(self.create_completions(platform, index)),
            Step::CreateSubmissions(index) => Some(self.create_submissions(platform, index)),
        }
    }

    pub(super) fn create_completions<P: Platform>(&self, platform: &P, index: usize) -> Entry {
        let ring = &self.queues[index].ring;
        let depth = self.queues[index].slots.len() as u32;
        let vector = if self.config.interrupts { (index as u32) << 16 } else { 0 };
        Entry::new(admin::CREATE_CQ)
            .prps(platform.control_bus(ring.completions_at()), 0)
            .dword(10, depth << 16 | u32::from(ring.id()))
            .dword(11, 1 | u32::from(self.config.interrupts) << 1 | vector)
    }

    pub(super) fn create_submissions<P: Platform>(&self, platform: &P, index: usize) -> Entry {
        let ring = &self.queues[index].ring;
        let depth = self.queues[index].slots.len() as u32;
        Entry::new(admin::CREATE_SQ)
            .prps(platform.control_bus(ring.submissions_at()), 0)
            .dword(10, depth << 16 | u32::from(ring.id()))
            .dword(11, u32::from(ring.id()) << 16 | 1)
    }

    /// Processes the result of an initialisation step and starts the next.
    pub(super) fn step_done<P: Platform>(
        &mut self,
        platform: &mut P,
        now: Instant,
        step: Step,
        completion: Completion,
    ) {
        let succeeded = completion.status.is_success();
        let optional = matches!(step, Step::Limits | Step::Cache | Step::Events | Step::Doorbells);
        if !succeeded && !optional && !matches!(step, Step::Namespace(_)) {
            self.end(platform, EndReason::Setup(completion.status));
            return;
        }
        let next = match step {
            Step::Identify => match self.on_identify(platform) {
                Ok(()) => self.next_step(step),
                Err(reason) => {
                    self.end(platform, reason);
                    return;
                }
            },
            Step::Limits => {
                let page = self.page(platform, Layout::IDENTIFY);
                if let (true, Some(info)) = (succeeded, &mut self.info) {
                    info.apply_limits(&page);
                }
                self.next_step(step)
            }
            Step::Queues => {
                let granted = (completion.result & 0xFFFF).min(completion.result >> 16) + 1;
                let mut beyond = self.queues.iter().skip(granted as usize);
                if beyond.any(|io| io.delegated.is_some() || io.used() > 0) {
                    self.end(platform, EndReason::Unsupported("fewer queues than before"));
                    return;
                }
                self.queues.truncate(granted as usize);
                self.next_step(step)
            }
            Step::Cache => {
                // If the query failed, assume that the cache is enabled and writes can be lost.
                self.cached = !succeeded || completion.result & 1 != 0;
                self.next_step(step)
            }
            Step::Doorbells => {
                self.doorbells.shadow = succeeded;
                self.next_step(step)
            }
            Step::List(above) => self.on_namespace_list(platform, above),
            Step::Namespace(index) => self.on_identify_namespace(platform, index, succeeded),
            Step::CreateCompletions(index) => {
                let depth = self.queues[index].slots.len() as u16 + 1;
                self.queues[index].ring.reset(platform, depth);
                self.next_step(step)
            }
            Step::CreateSubmissions(index) => {
                self.queues[index].absent = false;
                self.next_step(step)
            }
            Step::Events => self.next_step(step),
        };
        match next {
            Some(next) => self.start_step(platform, now, next),
            None => self.finish_setup(now),
        }
    }

    fn page<P: Platform>(&self, platform: &mut P, at: usize) -> Box<[u8; PAGE_BYTES]> {
        let mut page = Box::new([0; PAGE_BYTES]);
        platform.load(at, &mut page[..]);
        page
    }

    fn on_identify<P: Platform>(&mut self, platform: &mut P) -> Result<(), EndReason> {
        let info =
            ControllerInfo::parse(&self.page(platform, Layout::IDENTIFY)).map_err(EndReason::Identify)?;
        let same = |old: &ControllerInfo| old.serial == info.serial && old.model == info.model;
        if !self.info.as_ref().is_none_or(same) {
            return Err(EndReason::Replaced);
        }
        self.cached = info.volatile_cache;
        self.info = Some(info);
        Ok(())
    }

    /// Records the namespaces of an active list and returns the next step. Known namespaces survive a reset.
    fn on_namespace_list<P: Platform>(&mut self, platform: &mut P, above: u32) -> Option<Step> {
        let page = self.page(platform, Layout::IDENTIFY);
        let found = active_namespaces(&page, above);
        // A namespace is empty until it has been identified.
        let unknown = NamespaceInfo::unknown();
        let again = found.len() == NAMESPACES_MAX && self.namespaces.len() < NAMESPACES_MAX * LISTS_MAX;
        for &nsid in &found {
            if self.namespaces.iter().all(|ns| ns.nsid != nsid) && self.namespaces.len() < NAMESPACES_MAX {
                self.namespaces.push(Namespace::new(nsid, unknown.clone()));
            }
        }
        self.namespaces.sort_by_key(|ns| ns.nsid);
        match found.last() {
            Some(&last) if again && self.namespaces.len() < NAMESPACES_MAX => Some(Step::List(last)),
            _ => self.next_step(Step::List(above)),
        }
    }

    /// Records a namespace's Identify data and returns the next step.
    fn on_identify_namespace<P: Platform>(
        &mut self,
        platform: &mut P,
        index: usize,
        succeeded: bool,
    ) -> Option<Step> {
        self.refresh_namespace(platform, index, succeeded, Layout::IDENTIFY);
        self.next_step(Step::Namespace(index))
    }

    /// Updates a namespace from the Identify Namespace page at offset `at` of control memory.
    pub(super) fn refresh_namespace<P: Platform>(
        &mut self,
        platform: &mut P,
        index: usize,
        succeeded: bool,
        at: usize,
    ) {
        let page = self.page(platform, at);
        let parsed = NamespaceInfo::parse(&page);
        let namespace = &mut self.namespaces[index];
        let nsid = namespace.nsid;
        namespace.unusable = parsed.as_ref().err().filter(|_| succeeded).cloned();
        let event = match parsed {
            Ok(info) if succeeded => {
                let changed = namespace.gone || (namespace.info.blocks != 0 && namespace.info != info);
                namespace.info = info;
                namespace.gone = false;
                changed.then_some(Event::NamespaceChanged(nsid))
            }
            _ => (!std::mem::replace(&mut namespace.gone, true)).then_some(Event::NamespaceGone(nsid)),
        };
        if let Some(event) = event {
            self.emit(event);
        }
    }

    fn finish_setup(&mut self, now: Instant) {
        self.phase = Phase::Ready;
        self.status_check_at = now.plus(self.config.status_interval);
        self.deadline_check_at = now;
        self.queries.clear();
        self.queries.push_back(super::Query::Smart);
        self.emit(Event::Ready);
    }

    /// Starts a normal shutdown, in which the controller writes back its cache and stops. The driver then
    /// ends with [`EndReason::Closed`].
    pub fn shut_down<P: Platform>(&mut self, platform: &mut P, now: Instant) {
        if matches!(self.phase, Phase::Ended(_) | Phase::ShuttingDown { .. }) {
            return;
        }
        let cc = platform.read_register(at::CC);
        platform.write_register(at::CC, cc & !(CC_SHUTDOWN << 1) | CC_SHUTDOWN);
        self.phase = Phase::ShuttingDown { until: now.plus(self.ready_timeout()) };
    }

    /// Sends the admin command for one step of recreating a queue.
    pub(super) fn send_recreate_step<P: Platform>(
        &mut self,
        platform: &mut P,
        now: Instant,
        queue: usize,
        step: RecreateStep,
    ) {
        let id = u32::from(self.queues[queue].ring.id());
        let entry = match step {
            RecreateStep::DeleteSubmissions => Entry::new(admin::DELETE_SQ).dword(10, id),
            RecreateStep::DeleteCompletions => Entry::new(admin::DELETE_CQ).dword(10, id),
            RecreateStep::CreateCompletions => self.create_completions(platform, queue),
            RecreateStep::CreateSubmissions => self.create_submissions(platform, queue),
        };
        let deadline = now.plus(self.config.admin_timeout);
        self.admin.send(platform, Purpose::Recreate(queue, step), entry, deadline);
        self.deadline_check_at = self.deadline_check_at.min(deadline);
    }

    /// Retries or fails each in-flight command of a queue that no longer exists on the controller.
    pub(super) fn requeue_in_flight(&mut self, queue: usize, now: Instant) {
        self.queues[queue].absent = true;
        self.queues[queue].broken = false;
        for slot in self.queues[queue].in_flight() {
            self.retry(queue, slot, now, None);
        }
        assert!(self.queues[queue].slots.iter().all(|slot| !matches!(slot.stage, Stage::Running(_))));
    }
}
