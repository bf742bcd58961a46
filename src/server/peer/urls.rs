//! The addresses of a peer.

use std::cell::RefCell;
use std::rc::Rc;

use quorate_config::Url;
use quorate_core::types::MemberId;

/// A peer's URLs. A URL is used until it fails. All connections to the peer share this choice.
#[derive(Clone)]
pub struct SharedUrls(Rc<RefCell<Picker>>);

struct Picker {
    /// Never empty.
    urls: Vec<Url>,
    picked: usize,
}

impl SharedUrls {
    /// Starts with the first of `urls`.
    ///
    /// # Panics
    /// Panics if `urls` is empty. [`parse`] never returns an empty list.
    pub fn new(urls: Vec<Url>) -> Self {
        assert!(!urls.is_empty(), "a peer has a URL");
        SharedUrls(Rc::new(RefCell::new(Picker { urls, picked: 0 })))
    }

    /// The URL to use now.
    pub fn pick(&self) -> Url {
        let picker = self.0.borrow();
        picker.urls[picker.picked].clone()
    }

    /// Moves on to the next URL after `url` failed, unless another connection has moved on already.
    pub fn failed(&self, url: &Url) {
        let mut picker = self.0.borrow_mut();
        if picker.urls[picker.picked] == *url {
            picker.picked = (picker.picked + 1) % picker.urls.len();
        }
    }

    /// Replaces the peer's URLs. Returns whether they have changed.
    pub fn set(&self, urls: Vec<Url>) -> bool {
        let mut picker = self.0.borrow_mut();
        let changed = picker.urls != urls;
        if changed {
            *picker = Picker { urls, picked: 0 };
        }
        changed
    }
}

/// Parses a member's peer URLs, logging and skipping invalid ones. Returns `None` if none is valid.
pub fn parse<'a>(id: MemberId, texts: impl IntoIterator<Item = &'a str>) -> Option<Vec<Url>> {
    let mut urls = Vec::new();
    for text in texts {
        match Url::parse(text) {
            Ok(url) => urls.push(url),
            Err(error) => {
                tracing::warn!("remote-peer-id" = %id, url = text, %error, "cannot dial a peer URL");
            }
        }
    }
    (!urls.is_empty()).then_some(urls)
}
