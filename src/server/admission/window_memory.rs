//! Decides when a connection may have wide HTTP/2 windows, and charges the extra bytes that such
//! windows let the client send in advance.

use std::sync::Arc;

use quorate_net::receive_window::Memory;
use tokio::sync::OwnedSemaphorePermit;

use super::memory_budget::{Account, Charge};

pub struct WindowMemory(Charge);

impl WindowMemory {
    pub fn new(account: &Arc<Account>) -> Self {
        WindowMemory(account.hold_request(0))
    }
}

impl Memory for WindowMemory {
    type Permit = OwnedSemaphorePermit;

    fn take_long_request(&self) -> bool {
        self.0.account().take_long_request()
    }

    fn is_free(&self) -> bool {
        self.0.account().has_room_for_requests()
    }

    fn try_permit(&self) -> Option<Self::Permit> {
        self.0.account().try_wide_window()
    }

    fn charge(&mut self, bytes: usize) {
        self.0.set(bytes);
    }
}
