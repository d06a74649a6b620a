//! The login phase: passes Login Requests to the login state machine and turns its verdicts into responses.

use std::net::SocketAddr;
use std::time::Duration;

use ashlar_env::clock::Instant;
use ashlar_env::share::ProjectNumber;
use zerocopy::FromBytes;
use zerocopy::IntoBytes;
use zerocopy::big_endian::U16;

use super::reply::Reply;
use super::send::login_response;
use super::{Closed, Event, Phase, STAGING_BYTES, STAGING_BYTES_DISCOVERY, Session};
use crate::login::parameters::Parameters;
use crate::login::{Login, Response, Verdict};
use crate::wire::LoginStatus;
use crate::wire::request;
use crate::wire::text;

/// A login in progress.
pub(super) struct LoginState {
    login: Login,
    failure_delay: Duration,
    begun: bool,
    /// The final response, held until the session is registered.
    held: Option<Response>,
    refused: LoginStatus,
    /// True once [`Event::LoginFailed`] has been emitted.
    reported: bool,
}

impl LoginState {
    pub fn new(login: Login, failure_delay: Duration) -> Self {
        Self {
            login,
            failure_delay,
            begun: false,
            held: None,
            refused: LoginStatus::InitiatorError,
            reported: false,
        }
    }
}

impl Session {
    /// Handles a complete Login Request.
    pub(super) fn login_request(&mut self, data: &[u8], now: Instant) {
        let Some(mut login_state) = self.login_state.take() else { return };
        let header = request::Login::read_from_bytes(self.current.as_bytes()).expect("every BHS is 48 bytes");
        if !std::mem::replace(&mut login_state.begun, true) {
            self.window = super::Window::new(header.cmd_sn.get(), self.depth);
        }
        let verdict = login_state.login.request(&header, data);
        match verdict {
            Verdict::Continue(response) => self.push_login(response, 0, now),
            Verdict::Done(response, established) => {
                login_state.held = Some(response);
                self.phase = Phase::Held;
                self.discovery = established.target.is_none();
                self.cid = established.cid;
                self.parameters = established.parameters;
                self.texts.set_session(&established);
                self.events.push_back(Event::LoggedIn(established));
            }
            Verdict::Refuse(status) => {
                self.login_state = Some(login_state);
                return self.refuse(status, now);
            }
            Verdict::Redirect(address) => return self.redirect(address, now),
            Verdict::RefuseAfterDelay(status) => {
                login_state.refused = status;
                self.phase = Phase::Held;
                self.timeouts.refuse_at = Some(now.plus(login_state.failure_delay));
                self.login_state = Some(login_state);
                // Report the failure now: the initiator may disconnect before the delayed response.
                return self.report_refused(status);
            }
        }
        self.login_state = Some(login_state);
    }

    fn report_refused(&mut self, status: LoginStatus) {
        if let Some(login_state) = &mut self.login_state
            && !std::mem::replace(&mut login_state.reported, true)
        {
            self.events.push_back(Event::LoginFailed(Box::new(login_state.login.refused(status))));
        }
    }

    fn push_login(&mut self, response: Response, tsih: u16, now: Instant) {
        let request =
            request::Login::read_from_bytes(self.current.as_bytes()).expect("every BHS is 48 bytes");
        let mut header = login_response(&request);
        header.flags = response.flags;
        if tsih != 0 {
            header.tsih = U16::new(tsih);
        }
        self.push(Reply::Login { header, text: response.text }, now);
    }

    /// Overrides the negotiated parameters. Must be called before [`Self::establish`].
    pub fn set_parameters(&mut self, parameters: Parameters) {
        self.parameters = parameters;
    }

    /// Makes the buffers that the session allocates from now on count for `project`.
    pub fn set_project(&mut self, project: Option<ProjectNumber>) {
        for pool in [&mut self.buffers, &mut self.unsolicited_buffers, &mut self.first_burst_buffers] {
            pool.set_project(project);
        }
    }

    /// Completes the login with the non-zero `tsih`: sends the final response and enters full feature phase.
    ///
    /// # Panics
    /// If [`Event::LoggedIn`] has not been emitted.
    pub fn establish(&mut self, tsih: u16, now: Instant) {
        if self.closed.is_some() {
            return;
        }
        let response = self.login_state.take().and_then(|mut login_state| login_state.held.take());
        self.push_login(response.expect("establish requires a held login response"), tsih, now);
        self.sender.established(&self.parameters, self.depth.into());
        self.staging.grow(if self.discovery { STAGING_BYTES_DISCOVERY } else { STAGING_BYTES });
        self.phase = Phase::Full;
        self.timeouts.established(now);
    }

    /// Fails the login with `status` and closes the connection.
    pub fn refuse(&mut self, status: LoginStatus, now: Instant) {
        if self.closed.is_none() {
            self.report_refused(status);
        }
        self.end_login(status, Vec::new(), now);
    }

    /// Redirects the initiator to `address` and closes the connection.
    fn redirect(&mut self, address: SocketAddr, now: Instant) {
        let mut text = Vec::new();
        // A redirect omits the portal group tag (RFC 7143, section 13.8).
        text::push(&mut text, "TargetAddress", &address.to_string());
        self.end_login(LoginStatus::MovedTemporarily, text, now);
    }

    fn end_login(&mut self, status: LoginStatus, text: Vec<u8>, now: Instant) {
        if self.closed.is_some() {
            return;
        }
        let request =
            request::Login::read_from_bytes(self.current.as_bytes()).expect("every BHS is 48 bytes");
        let mut header = login_response(&request);
        header.status = U16::new(status as u16);
        self.push(Reply::Login { header, text }, now);
        self.close(Closed::LoginFailed, now);
    }

    /// Returns the time at which a delayed authentication failure is sent, or `None` if none is pending.
    #[must_use]
    pub fn refuses_at(&self) -> Option<Instant> {
        self.timeouts.refuse_at
    }

    /// Sends the delayed authentication failure.
    pub(super) fn refuse_now(&mut self, now: Instant) {
        let status =
            self.login_state.as_ref().map_or(LoginStatus::InitiatorError, |login_state| login_state.refused);
        self.refuse(status, now);
    }
}
