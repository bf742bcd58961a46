use bytes::Bytes;

use super::*;

/// Entries that a leader has overwritten stay void, even if the leader's entries end at the
/// snapshot's index.
#[test]
fn entries_behind_the_start_are_void_once_earlier_ones_are_replaced() {
    let mut replay = Replay::new(5, 2);
    let mut take = |kind, data: Vec<u8>| replay.take(kind, &data).unwrap();
    take(RecordKind::Metadata, walpb::Metadata::default().encode_to_vec());
    for index in 3..9 {
        take(RecordKind::Entry, entry(1, index, b"old").encode_to_vec());
    }
    for index in 4..6 {
        take(RecordKind::Entry, entry(2, index, b"new").encode_to_vec());
    }
    let snapshot = walpb::Snapshot { index: Some(5), term: Some(2), conf_state: None };
    take(RecordKind::Snapshot, snapshot.encode_to_vec());
    let replayed = replay.finish().unwrap();
    assert_eq!((replayed.entries, replayed.last_index), (vec![], 5));
}

fn entry(term: u64, index: u64, data: &'static [u8]) -> raftpb::Entry {
    raftpb::Entry { r#type: 0, term, index, data: Bytes::from_static(data) }
}

fn read(
    bytes: &[u8],
    last: bool,
    decoder: &mut Decoder,
) -> Result<(Vec<(RecordKind, Vec<u8>)>, usize, bool), (usize, Damage)> {
    let mut at = 0;
    let mut records = Vec::new();
    loop {
        let rest = bytes.len() - at;
        match decoder
            .step(&bytes[at..], at as u64, rest as u64, last)
            .map_err(|damage| (at, damage))?
        {
            Step::Need(n) => panic!("the window was all there is, asked for {n} of {rest}"),
            Step::Record { kind, data, frame_bytes } => {
                records.push((kind, data.to_vec()));
                at += frame_bytes;
            }
            Step::End => return Ok((records, at, false)),
            Step::Torn => return Ok((records, at, true)),
        }
    }
}

/// Header, two entries of which the second spans several sectors, a hard state.
fn sample() -> (Vec<u8>, Encoder) {
    let mut out = Vec::new();
    let mut encoder = Encoder::new(0);
    encoder.crc_record(&mut out);
    let metadata = walpb::Metadata { node_id: Some(7), cluster_id: Some(9) };
    encoder.metadata(&metadata.encode_to_vec(), &mut out);
    encoder.snapshot(&walpb::Snapshot::default(), &mut out);
    encoder.entry(&entry(1, 1, b"one"), &mut out);
    encoder.entry(&entry(1, 2, &[0xAB; 1700]), &mut out);
    encoder.hard_state(&raftpb::HardState { term: 1, vote: 7, commit: 1 }, &mut out);
    (out, encoder)
}

#[test]
fn a_fresh_log_begins_with_the_bytes_that_etcd_writes() {
    let (bytes, _) = sample();
    assert_eq!(bytes[..16], [0x04, 0, 0, 0, 0, 0, 0, 0x84, 0x08, 0x04, 0x10, 0, 0, 0, 0, 0]);
    assert_eq!(bytes.len() % 8, 0);
}

#[test]
fn records_come_back_and_the_chain_goes_on_over_segments() {
    let (first, mut encoder) = sample();
    let mut second = Vec::new();
    encoder.crc_record(&mut second);
    encoder.entry(&entry(2, 3, b""), &mut second);

    let mut decoder = Decoder::default();
    let (records, end, torn) = read(&first, false, &mut decoder).unwrap();
    assert_eq!((end, torn), (first.len(), false));
    let kinds: Vec<_> = records.iter().map(|(kind, _)| *kind).collect();
    use RecordKind::{Crc, Entry, Metadata, Snapshot, State};
    assert_eq!(kinds, [Crc, Metadata, Snapshot, Entry, Entry, State]);
    let decoded = raftpb::Entry::decode(&records[4].1[..]).unwrap();
    assert_eq!(decoded, entry(1, 2, &[0xAB; 1700]));
    read(&second, true, &mut decoder).unwrap();
    assert_eq!(decoder.crc(), encoder.crc());

    // The second segment can be read alone, from the middle of the checksum chain.
    read(&second, true, &mut Decoder::default()).unwrap();
    // The second segment is refused after a different checksum.
    let mut other = Decoder { crc: 1 };
    let (at, damage) = read(&second, true, &mut other).unwrap_err();
    assert_eq!(at, 0);
    assert!(matches!(damage, Damage::Chain { before: 1, .. }));
}

#[test]
fn a_log_cut_off_anywhere_is_torn_and_keeps_what_is_whole() {
    let (bytes, _) = sample();
    let whole = read(&bytes, true, &mut Decoder::default()).unwrap().0;
    let mut ends = vec![0];
    for _ in &whole {
        let at = *ends.last().unwrap();
        let word = u64::from_le_bytes(bytes[at..at + 8].try_into().unwrap());
        let length = (word & 0xff_ffff) + if word >> 63 == 1 { word >> 56 & 7 } else { 0 };
        ends.push(at + 8 + length as usize);
    }
    for cut in 0..bytes.len() {
        let (records, end, torn) = read(&bytes[..cut], true, &mut Decoder::default()).unwrap();
        let kept = ends.iter().filter(|end| **end <= cut).count() - 1;
        assert_eq!(records, whole[..kept], "cut at {cut}");
        assert_eq!(end, ends[kept], "cut at {cut}");
        assert_eq!(torn, ends[kept] != cut, "cut at {cut}");
        // In any segment but the last, a truncated record is damage.
        if torn {
            let damage = read(&bytes[..cut], false, &mut Decoder::default()).unwrap_err();
            assert_eq!(damage, (end, Damage::CutShort), "cut at {cut}");
        }
    }
}

#[test]
fn a_missing_sector_is_torn_in_the_last_segment_only() {
    let (bytes, _) = sample();
    // Sectors 1 and 2 lie within the big entry.
    for sector in 1..3 {
        let mut torn = bytes.clone();
        torn[sector * 512..(sector + 1) * 512].fill(0);
        let (records, _, is_torn) = read(&torn, true, &mut Decoder::default()).unwrap();
        assert!(is_torn);
        assert_eq!(records.len(), 4);
        let (_, damage) = read(&torn, false, &mut Decoder::default()).unwrap_err();
        assert!(matches!(damage, Damage::Crc { .. }));
    }
}

/// No flipped bit may hide records without an error, least of all a bit of a length word.
#[test]
fn no_flipped_bit_looks_like_a_torn_tail_or_an_end() {
    let (mut bytes, encoder) = sample();
    // The length word of this record is a power of two, so a single flipped bit turns it into an
    // end marker.
    const DATA: &[u8] = &[0xCD; 512];
    let power = (400..512).find_map(|size| {
        let (mut encoder, mut out) = (encoder.clone(), Vec::new());
        encoder.entry(&entry(2, 3, &DATA[..size]), &mut out);
        out.starts_with(&512_u64.to_le_bytes()).then_some((encoder, out))
    });
    let (mut encoder, frame) = power.unwrap();
    bytes.extend(frame);
    encoder.entry(&entry(2, 4, b"x"), &mut bytes);
    let sound = bytes.len();
    bytes.resize(sound + 9000, 0);
    let whole = read(&bytes, true, &mut Decoder::default()).unwrap();
    for bit in 0..sound * 8 {
        let mut flipped = bytes.clone();
        let at = bit / 8;
        if at % 8 == 1 && bytes[at - 1] == 0x08 && bytes[at + 1] == 0x10 {
            // The type of a record has no checksum in etcd's format.
            continue;
        }
        flipped[at] ^= 1 << (bit % 8);
        match read(&flipped, true, &mut Decoder::default()) {
            Err(_) => {}
            // Flipped padding does no harm.
            Ok(read) => assert!(read == whole, "bit {bit} hides what follows"),
        }
    }
}

/// In etcd 2's format, frames are not aligned, so a length word can cross a sector boundary.
#[test]
fn frames_without_padding_are_read() {
    const DATA: &[u8] = &[7; 90];
    let mut encoder = Encoder::new(0);
    let (mut bytes, mut entries) = (Vec::new(), 0);
    while bytes.len() < 8000 {
        let mut frame = Vec::new();
        entries += 1;
        encoder.entry(&entry(1, entries, &DATA[..entries as usize % 90]), &mut frame);
        let length = u64::from_le_bytes(frame[..8].try_into().unwrap()) & 0xFFFF;
        frame[..8].copy_from_slice(&length.to_le_bytes());
        frame.truncate(8 + length as usize);
        bytes.extend(frame);
    }
    let end = bytes.len();
    bytes.resize(end + 1000, 0);
    let (records, read_to, torn) = read(&bytes, true, &mut Decoder::default()).unwrap();
    assert_eq!((records.len() as u64, read_to, torn), (entries, end, false));
}

#[test]
fn a_short_window_asks_for_more() {
    let (bytes, _) = sample();
    let mut decoder = Decoder::default();
    let rest = bytes.len() as u64;
    assert_eq!(decoder.step(&bytes[..3], 0, rest, true).unwrap(), Step::Need(512));
    assert_eq!(decoder.step(&bytes[..3], 0, 16, true).unwrap(), Step::Need(16));
    assert!(matches!(
        decoder.step(&bytes[..512], 0, rest, true).unwrap(),
        Step::Record { kind: RecordKind::Crc, frame_bytes: 16, .. }
    ));
    // A length that exceeds the rest of the file is not trusted.
    let word = (1u64 << 40).to_le_bytes();
    assert_eq!(decoder.step(&word, 504, 8, true).unwrap(), Step::Torn);
}

#[test]
fn unknown_types_are_refused() {
    let data = b"x";
    let crc = crc32c::crc32c(data);
    let mut body = vec![0x08, 9, 0x10];
    encode_varint(u64::from(crc), &mut body);
    body.extend_from_slice(&[0x1a, 1, b'x']);
    let mut frame = length_word(body.len() as u64).to_le_bytes().to_vec();
    frame.extend_from_slice(&body);
    frame.resize(frame.len().next_multiple_of(8), 0);
    let (at, damage) = read(&frame, true, &mut Decoder::default()).unwrap_err();
    assert_eq!((at, damage), (0, Damage::UnknownType(9)));
}

#[test]
fn segment_names() {
    let name = SegmentName { seq: 0x1f, index: 0xabc };
    assert_eq!(name.to_string(), "000000000000001f-0000000000000abc.wal");
    assert_eq!(SegmentName::parse(&name.to_string()), Some(name));
    for bad in [
        "0.tmp",
        "1f-abc.wal",
        "000000000000001f-0000000000000abc.wal.broken",
        "+00000000000001f-0000000000000abc.wal",
        "000000000000001F-0000000000000ABC.wal",
        "",
    ] {
        assert_eq!(SegmentName::parse(bad), None, "{bad}");
    }
}

#[test]
fn the_first_segment_is_the_last_that_begins_early_enough() {
    let name = |seq, index| SegmentName { seq, index };
    let names = [name(3, 10), name(4, 20), name(5, 20), name(6, 30)];
    assert_eq!(first_segment(&names, 10), Ok(0));
    assert_eq!(first_segment(&names, 19), Ok(0));
    assert_eq!(first_segment(&names, 20), Ok(2));
    assert_eq!(first_segment(&names, 99), Ok(3));
    assert_eq!(first_segment(&names, 9), Err(SegmentsError::NoneAt { index: 9 }));
    let gap = [name(1, 0), name(3, 10), name(5, 20)];
    assert_eq!(first_segment(&gap, 20), Ok(2));
    assert!(matches!(first_segment(&gap, 10), Err(SegmentsError::Gap { missing: 4, .. })));
}

fn replay(
    index: u64,
    term: u64,
    records: &[(RecordKind, Vec<u8>)],
) -> Result<ReplayedState, Damage> {
    let mut replay = Replay::new(index, term);
    for (kind, data) in records {
        replay.take(*kind, data)?;
    }
    replay.finish()
}

fn metadata() -> (RecordKind, Vec<u8>) {
    let metadata = walpb::Metadata { node_id: Some(1), cluster_id: Some(2) };
    (RecordKind::Metadata, metadata.encode_to_vec())
}

fn log_entry(term: u64, index: u64) -> (RecordKind, Vec<u8>) {
    (RecordKind::Entry, entry(term, index, b"x").encode_to_vec())
}

fn snapshot(index: u64, term: u64) -> (RecordKind, Vec<u8>) {
    let snapshot = walpb::Snapshot { index: Some(index), term: Some(term), conf_state: None };
    (RecordKind::Snapshot, snapshot.encode_to_vec())
}

fn state(term: u64, commit: u64) -> (RecordKind, Vec<u8>) {
    let state = raftpb::HardState { term, vote: 0, commit };
    (RecordKind::State, state.encode_to_vec())
}

fn positions(replayed: &ReplayedState) -> Vec<(u64, u64)> {
    replayed.entries.iter().map(|entry| (entry.term, entry.index)).collect()
}

#[test]
fn a_later_entry_voids_those_from_its_index_on() {
    let records = [
        metadata(),
        snapshot(0, 0),
        log_entry(1, 1),
        log_entry(1, 2),
        log_entry(1, 3),
        state(2, 1),
        log_entry(2, 2),
    ];
    let replayed = replay(0, 0, &records).unwrap();
    assert_eq!(positions(&replayed), [(1, 1), (2, 2)]);
    assert_eq!(replayed.last_index, 2);
    assert_eq!((replayed.hard_state.term, replayed.hard_state.commit), (2, 1));
    // A recovery from a snapshot leaves out the entries that the snapshot covers.
    let mut records = records.to_vec();
    records.push(snapshot(1, 1));
    assert_eq!(positions(&replay(1, 1, &records).unwrap()), [(2, 2)]);
}

#[test]
fn a_hole_another_term_other_metadata_or_nothing_is_refused() {
    let base = [metadata(), snapshot(0, 0), log_entry(1, 1)];
    let with = |more: (RecordKind, Vec<u8>)| {
        let mut records = base.to_vec();
        records.push(more);
        records
    };
    assert_eq!(replay(0, 0, &with(log_entry(1, 3))), Err(Damage::Hole { last: 1, found: 3 }));
    assert_eq!(
        replay(1, 1, &with(snapshot(1, 2))),
        Err(Damage::SnapshotTerm { index: 1, asked: 1, found: 2 })
    );
    assert_eq!(replay(1, 1, &base), Err(Damage::SnapshotMissing { index: 1, term: 1 }));
    assert_eq!(
        replay(0, 0, &with((RecordKind::Metadata, vec![8, 5]))),
        Err(Damage::MetadataDiffers)
    );
    assert_eq!(replay(0, 0, &base[1..]), Err(Damage::NoMetadata));
    assert!(matches!(
        replay(0, 0, &with((RecordKind::Entry, vec![0xff]))),
        Err(Damage::Undecodable { kind: RecordKind::Entry, .. })
    ));
}

#[test]
fn a_received_snapshot_replaces_the_log() {
    // Entries 2 and 3 of term 1 were never committed; the snapshot at 2 came from a leader.
    let records = [
        metadata(),
        snapshot(0, 0),
        log_entry(1, 1),
        log_entry(1, 2),
        log_entry(1, 3),
        snapshot(2, 2),
        state(2, 2),
    ];
    let replayed = replay(2, 2, &records).unwrap();
    assert_eq!((positions(&replayed), replayed.last_index), (vec![], 2));
    // A snapshot that the member took itself keeps the entries after it.
    let own = [
        metadata(),
        snapshot(0, 0),
        log_entry(1, 1),
        log_entry(1, 2),
        log_entry(1, 3),
        snapshot(2, 1),
    ];
    assert_eq!(positions(&replay(2, 1, &own).unwrap()), [(1, 3)]);
}

#[test]
fn snapshots_above_the_commit_index_are_not_valid() {
    let mut scan = SnapshotScan::default();
    for (kind, data) in [snapshot(0, 0), state(1, 9), snapshot(5, 1), snapshot(10, 1), state(2, 7)]
    {
        scan.take(kind, &data).unwrap();
    }
    let indexes: Vec<_> = scan.valid().iter().map(walpb::Snapshot::index).collect();
    assert_eq!(indexes, [0, 5]);
}

/// The record of an abandoned snapshot would otherwise become valid once the commit index passes
/// it.
#[test]
fn a_snapshot_that_the_log_went_on_without_is_never_valid() {
    let mut scan = SnapshotScan::default();
    // The member stopped after writing the record of the snapshot at 6, and later installed the
    // snapshot at 9.
    let records = [
        snapshot(0, 0),
        log_entry(1, 1),
        state(1, 1),
        snapshot(6, 1),
        log_entry(1, 2),
        log_entry(1, 7),
        state(1, 7),
        snapshot(9, 2),
        log_entry(2, 10),
        state(2, 10),
    ];
    for (kind, data) in records {
        scan.take(kind, &data).unwrap();
    }
    let indexes: Vec<_> = scan.valid().iter().map(walpb::Snapshot::index).collect();
    assert_eq!(indexes, [0, 9]);
}

#[test]
fn what_must_be_synced() {
    let before = raftpb::HardState { term: 3, vote: 1, commit: 9 };
    assert!(!must_sync(&before, &raftpb::HardState { commit: 10, ..before }, 0));
    assert!(must_sync(&before, &before, 1));
    assert!(must_sync(&before, &raftpb::HardState { vote: 2, ..before }, 0));
    assert!(must_sync(&before, &raftpb::HardState { term: 4, ..before }, 0));
}

#[test]
fn no_mutation_makes_the_decoder_panic_or_loop() {
    let (bytes, _) = sample();
    let mut random = fastrand::Rng::with_seed(1);
    let mut next = |bound: usize| random.usize(..bound);
    for _ in 0..25_000 {
        let mut mutated = bytes.clone();
        for _ in 0..1 + next(4) {
            let at = next(mutated.len());
            match next(3) {
                0 => mutated[at] ^= 1 << next(8),
                1 => mutated[at] = next(256) as u8,
                _ => mutated.truncate(at.max(1)),
            }
        }
        let last = next(2) == 0;
        if let Ok((records, end, _)) = read(&mutated, last, &mut Decoder::default()) {
            assert!(end <= mutated.len());
            let mut replay = Replay::new(0, 0);
            for (kind, data) in &records {
                if replay.take(*kind, data).is_err() {
                    break;
                }
            }
        }
    }
}
