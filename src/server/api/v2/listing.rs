//! Sends a directory listing. A large listing is encoded on the reader threads, only as fast as the
//! client reads it.

use std::convert::Infallible;
use std::sync::Arc;

use axum::body::Body;
use axum::response::Response;
use futures_util::stream;
use http::StatusCode;
use quorate_core::admission::top::{Labels, Usage};
use quorate_core::admission::{Cost, Flow, Lane};
use quorate_core::v2::{Listing, ListingWriter};

use super::reply::of_keys;
use crate::admission::metered_body::Reserved;
use crate::member::Member;
use crate::state::limiter::Receipt;

pub fn respond(
    member: &Arc<Member>,
    flow: Flow,
    labels: Labels,
    receipt: Receipt,
    listing: Listing,
) -> Response {
    let index = listing.index();
    let mut attempt = ListingWriter::new(listing.clone());
    let (whole, cost) = attempt.piece(Cost::SMALL);
    if attempt.is_done() {
        member.record_usage(&labels, Usage::more(cost));
        member.charge_response(&receipt, whole.len());
        return of_keys(member, StatusCode::OK, index, whole);
    }
    // Start over, so that the listing holds no memory while it waits for its reservation.
    let state = (ListingWriter::new(listing), member.clone(), receipt);
    let pieces = stream::unfold(state, move |(mut writer, member, receipt)| async move {
        if writer.is_done() {
            return None;
        }
        let scheduler = member.scheduler();
        let mut reservation = scheduler.replies.reserve(flow, Cost::SLICE.bytes as usize).await;
        let write = move || {
            let (piece, cost) = writer.piece(Cost::SLICE);
            reservation.resize(piece.capacity());
            (reservation.attach(piece.into()), cost, writer)
        };
        let (piece, cost, writer) = scheduler.read(Lane::Bulk, flow, write).await;
        member.record_usage(&labels, Usage::more(cost));
        member.charge_response(&receipt, piece.len());
        Some((Ok::<_, Infallible>(piece), (writer, member, receipt)))
    });
    let mut response = of_keys(member, StatusCode::OK, index, Body::from_stream(pieces));
    response.extensions_mut().insert(Reserved);
    response
}
