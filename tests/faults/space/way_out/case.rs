//! What a seed stands for, and the writes that fill its disks.

use quorate_proto::etcdserverpb as pb;
use quorate_proto::etcdserverpb::request_op::Request as Op;
use seeded::Random;
use tonic::{Code, Status};

use crate::kit::rig::client::Client;

/// The keys of each filling are spread over this many prefixes.
pub const FOLDERS: u64 = 12;

#[derive(Clone, Copy, PartialEq, Debug)]
pub enum Filling {
    SmallKeys,
    LargeKeys,
    LargeValues,
    History,
    Leases,
    OtherProgram,
    /// Half of the keys are deleted and compacted after each 30 MB.
    MixedLifetimes,
    /// Each value has another size, from a few bytes to 60 kB.
    MixedSizes,
}

#[derive(Clone, Copy, PartialEq, Debug)]
pub enum FileSystem {
    Tmpfs,
    Ext4,
    Xfs,
    Btrfs,
}

/// The writes that lead to one alarm.
#[derive(Clone, Copy, Debug)]
pub struct Shape {
    pub filling: Filling,
    key_bytes: usize,
    value_bytes: usize,
    /// So many keys in a row go to one prefix. With few, a delete leaves pages partly empty.
    run: u64,
}

#[derive(Debug)]
pub struct Case {
    pub engine: &'static str,
    pub members: usize,
    pub file_system: FileSystem,
    pub is_root: bool,
    /// Whether the operator first waits for the automatic defragmentation.
    pub is_patient: bool,
    pub alarms: Vec<Shape>,
}

impl Case {
    /// `engines` has two or four names. Each 32 seeds begin with every filling on every engine.
    pub fn draw(seed: u64, engines: &[&'static str]) -> Case {
        use {FileSystem::*, Filling::*};
        let mut random = Random::new(seed);
        let engine = engines[(seed + seed / 8) as usize % engines.len()];
        let in_place = matches!(engine, "redb" | "bbolt");
        let all = [SmallKeys, LargeKeys, LargeValues, History, Leases, OtherProgram];
        let all =
            [&all[..], if in_place { &[MixedLifetimes, MixedSizes] } else { &all[..2] }].concat();
        let later = [SmallKeys, LargeKeys, LargeValues, LargeValues, MixedLifetimes, MixedSizes];
        let fillings = [all[seed as usize % 8], random.pick(&later), random.pick(&later)];
        let fillings = &fillings[..if in_place { 3 } else { 1 }];
        Case {
            engine,
            members: random.pick(&[1, 1, 3]),
            file_system: random.pick(&[Tmpfs, Ext4, Xfs, Btrfs][..if in_place { 4 } else { 2 }]),
            is_root: random.one_in(2),
            is_patient: random.one_in(2),
            alarms: fillings.iter().map(|filling| Shape::draw(*filling, &mut random)).collect(),
        }
    }

    pub fn shrinks_in_place(&self) -> bool {
        self.alarms.len() > 1
    }
}

pub fn is_refusal(status: &Status) -> bool {
    status.code() == Code::ResourceExhausted && status.message().contains("database space exceeded")
}

pub fn prefix(alarm: usize, folder: u64) -> String {
    format!("/{alarm}/{folder:02}/")
}

impl Shape {
    fn draw(filling: Filling, random: &mut Random) -> Shape {
        use Filling::*;
        let (key_bytes, value_bytes) = match filling {
            SmallKeys => (random.within(40, 120), random.within(300, 900)),
            LargeKeys | Leases => (random.within(500, 3000), random.within(0, 600)),
            MixedLifetimes => (20, random.pick(&[1000, 5000, 9000])),
            MixedSizes => (20, 8000),
            LargeValues | History | OtherProgram => (20, random.within(3000, 60_000)),
        };
        let long_run = 3_000_000 / (key_bytes + value_bytes) as u64;
        let run = if filling == MixedLifetimes { 1 } else { random.pick(&[1, 1, 2, long_run]) };
        Shape { filling, key_bytes: key_bytes as usize, value_bytes: value_bytes as usize, run }
    }

    /// Whether `redb` keeps all of its bytes in the value file.
    pub fn has_large_values(&self) -> bool {
        self.value_bytes > 2048 && self.filling != Filling::MixedSizes
    }

    fn put(&self, alarm: usize, number: u64, random: &mut Random) -> (u64, pb::PutRequest) {
        let number = if self.filling == Filling::History { number % 128 } else { number };
        let folder = number / self.run % FOLDERS;
        let mut key = format!("{}{number:08}", prefix(alarm, folder)).into_bytes();
        // The padding differs between keys, because an engine may compress.
        key.extend(Random::new(number).bytes(self.key_bytes - key.len()));
        let value_bytes = match self.filling {
            Filling::MixedSizes => random.below(60_000) as usize >> random.below(7),
            _ => self.value_bytes,
        };
        let (key, value) = (key.into(), random.bytes(value_bytes).into());
        (folder, pb::PutRequest { key, value, ..Default::default() })
    }
}

/// Writes the keys of one alarm.
pub struct Filler<'a> {
    pub shape: Shape,
    pub alarm: usize,
    pub leases: &'a [i64],
    pub next: u64,
}

impl Filler<'_> {
    /// Writes about `bytes`, and adds to `folders` what each has got. Returns false once the
    /// cluster refuses.
    pub async fn fill(&mut self, client: &Client, bytes: u64, folders: &mut [u64]) -> bool {
        let row_bytes = (self.shape.key_bytes + self.shape.value_bytes) as u64;
        let (per_txn, mut random) = ((200_000 / row_bytes).clamp(1, 128), Random::new(self.next));
        for _ in 0..bytes / row_bytes / per_txn {
            let (mut txn, mut sizes) = (pb::TxnRequest::default(), Vec::new());
            for number in self.next..self.next + per_txn {
                let (folder, mut put) = self.shape.put(self.alarm, number, &mut random);
                put.lease = if self.leases.is_empty() { 0 } else { random.pick(self.leases) };
                if self.shape.filling != Filling::History || number < 128 {
                    sizes.push((folder as usize, (put.key.len() + put.value.len()) as u64));
                }
                txn.success.push(pb::RequestOp { request: Some(Op::RequestPut(put)) });
            }
            if let Err(status) = client.txn(txn).await {
                assert!(is_refusal(&status), "{status}");
                return false;
            }
            sizes.into_iter().for_each(|(folder, bytes)| folders[folder] += bytes);
            self.next += per_txn;
        }
        true
    }
}
