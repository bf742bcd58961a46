//! A server under comparison, with its results and its first failure.

use std::path::Path;
use std::sync::Arc;

use quorate_client::{Endpoint, Options};

use super::member::MemberProcess;
use super::verify::verify;
use crate::engines::{self, files};
use crate::memory::Sampler;
use crate::options::Plan;
use crate::report::model::{Figure, Group, Measure, Outcome, Run};
use crate::session::Session;
use crate::workload::Load;

pub struct Contender {
    pub name: String,
    /// `None` for an external server, or if the server could not be started.
    member: Option<MemberProcess>,
    /// `None` if the server could not be started.
    endpoint: Option<Endpoint>,
    /// The PID of an external server, if known.
    pid: Option<u32>,
    pub version: String,
    pub measures: Vec<Measure>,
    pub sampler: Sampler,
    /// The maximum disk space that the server's files may use.
    pub disk_bytes_max: u64,
    /// The server's first failure. A server that has failed is skipped for the rest of the
    /// benchmark.
    failed: Option<String>,
}

impl Contender {
    /// Creates a contender for an external server, which is already running.
    pub fn other(name: &str, endpoint: Endpoint, pid: Option<u32>) -> Self {
        Contender { endpoint: Some(endpoint), pid, ..Contender::new(name) }
    }

    /// Creates a contender for a member that the benchmark started, or failed to start.
    pub fn own(name: &str, member: Result<MemberProcess, String>, disk_bytes_max: u64) -> Self {
        let side = Contender { disk_bytes_max, ..Contender::new(name) };
        match member {
            Ok(member) => {
                Contender { endpoint: Some(member.endpoint()), member: Some(member), ..side }
            }
            Err(why) => Contender { failed: Some(why), ..side },
        }
    }

    fn new(name: &str) -> Self {
        Contender {
            name: name.to_owned(),
            member: None,
            endpoint: None,
            pid: None,
            version: String::new(),
            measures: Vec::new(),
            sampler: Sampler::new(),
            disk_bytes_max: u64::MAX,
            failed: None,
        }
    }

    pub fn pid(&self) -> Option<u32> {
        self.member.as_ref().map(MemberProcess::pid).or(self.pid)
    }

    /// Samples memory and files.
    pub fn look(&mut self) {
        if let Some(pid) = self.pid() {
            let dir = self.member.as_ref().map(MemberProcess::data).unwrap_or_default();
            // Errors are ignored: a running server creates and deletes files, and the next sample
            // may succeed.
            let _ = self.sampler.look(pid, &dir);
        }
    }

    /// Records a failure, unless there was an earlier one.
    pub fn fail(&mut self, why: String) {
        self.failed.get_or_insert(why);
    }

    /// Opens a session for `plan`, unless the server has failed.
    pub fn open(&mut self, plan: &Plan, load: &Arc<Load>) -> Option<Session> {
        let endpoint = self.endpoint.clone().filter(|_| self.failed.is_none())?;
        match Session::open(&[endpoint], load.clone(), plan.shape.clone()) {
            Ok(session) => Some(session),
            Err(error) => {
                self.fail(error.to_string());
                None
            }
        }
    }

    /// Writes all keys.
    pub fn populate(&mut self, plan: &Plan, load: &Arc<Load>) {
        self.sampler.phase(plan.name);
        let bar = engines::bar(&self.name);
        bar.set_message(plan.name);
        bar.set_length(load.keys.space);
        if let Some(mut session) = self.open(plan, load) {
            self.version.clone_from(&session.version);
            let done = session.populate(&mut |done| bar.set_position(done));
            if let Err(error) = done.and_then(|()| session.close()) {
                self.fail(error.to_string());
            }
        }
        bar.finish_and_clear();
        self.look();
    }

    /// Restarts and verifies the server, and gathers its figures.
    pub fn finish(mut self, program: &Path, access: &Options, load: &Load) -> Run {
        self.sampler.phase("end");
        self.look();
        if self.failed.is_none() {
            self.restart(program);
            self.sampler.phase("check");
            self.look();
        }
        let verified = match (self.failed, &self.endpoint) {
            (Some(error), _) => Err(error),
            (None, Some(endpoint)) => verify(endpoint, access, load),
            (None, None) => Err("it was not started".to_owned()),
        };
        let outcome = verified.unwrap_or_else(|error| Outcome::Failed { error });
        let (samples, most) = self.sampler.finish();
        self.measures.extend(most);
        let keeps_nothing = |member: &MemberProcess| engines::keeps_nothing(member.engine);
        Run {
            subject: self.name,
            reference: self.member.as_ref().is_some_and(keeps_nothing),
            outcome,
            measures: self.measures,
            samples,
        }
    }

    /// Measures the restart time and the size of the data directory. In-memory members are skipped.
    fn restart(&mut self, program: &Path) {
        let Some(member) = &mut self.member else { return };
        if engines::keeps_nothing(member.engine) {
            return;
        }
        let measure = |workload: &str, group, title: &str, figure| Measure {
            workload: workload.to_owned(),
            group,
            title: title.to_owned(),
            durability: None,
            cache: None,
            figure,
        };
        match member.restart(program) {
            Ok(took) => self.measures.push(measure(
                "restart",
                Group::Upkeep,
                "Restart, up to good health",
                Figure::Seconds { seconds: took.as_secs_f64() },
            )),
            Err(why) => self.failed = Some(why),
        }
        match files::survey(&member.data()) {
            Ok(survey) => self.measures.push(measure(
                "space-data-dir",
                Group::Space,
                "Data directory at the end, WAL included",
                Figure::Bytes { bytes: survey.occupied },
            )),
            Err(error) => self.failed = Some(format!("cannot examine its files: {error}")),
        }
    }
}
