//! Requests that need several revisions, such as the deletion of many keys.
//!
//! Their parts are evaluated before earlier ones are committed, with other requests in between. The request itself
//! stays here and is moved forward by each committed part. So whatever ends the session, the next one continues behind
//! the last committed part, and every key is counted once.

use std::collections::BTreeMap;

use quorate_api::wire::request::{EtcdAnswer, EtcdCommand};
use quorate_base::types::RequestId;

use crate::etcd_jobs::Job;

/// Parts that are evaluated and not committed: one is applied, and the next one waits. More would delay others.
const PARTS_IN_FLIGHT_MAX: usize = 2;

/// The requests of a session that need several revisions, by the id of the jobs that stand for their parts.
#[derive(Default)]
pub(super) struct LongRequests(BTreeMap<RequestId, LongRequest>);

struct LongRequest {
    /// The request from the first part on that is not committed.
    job: Job,
    /// What follows the parts in flight.
    next: Option<EtcdCommand>,
    in_flight: usize,
}

impl LongRequests {
    /// Records that a request, or the next part of one, was evaluated. Returns the job that stands for it until it is
    /// committed. `id` is a new one.
    pub(super) fn evaluated(&mut self, job: Job, rest: Option<&EtcdCommand>, id: RequestId) -> Job {
        if let Some(known) = self.0.get_mut(&job.id) {
            known.next = rest.cloned();
            known.in_flight += 1;
            return job;
        }
        let Some(rest) = rest else { return job };
        let part = Job::own(id, job.command.clone(), job.until);
        self.0.insert(id, LongRequest { job, next: Some(rest.clone()), in_flight: 1 });
        part
    }

    /// Whether another part can be evaluated now.
    pub(super) fn has_next(&self) -> bool {
        let in_flight: usize = self.0.values().map(|request| request.in_flight).sum();
        in_flight < PARTS_IN_FLIGHT_MAX && self.0.values().any(|request| request.next.is_some())
    }

    /// Takes the next part. Forgets requests whose callers have given up.
    pub(super) fn next(&mut self) -> Option<Job> {
        self.0.retain(|_, request| !request.job.is_abandoned());
        let mut waiting = self.0.iter_mut();
        waiting.find_map(|(id, request)| Some(Job::own(*id, request.next.take()?, request.job.until)))
    }

    /// Records that a job is committed. Returns the request that can be answered now.
    pub(super) fn committed(
        &mut self,
        job: Job,
        answer: &EtcdAnswer,
        rest: Option<EtcdCommand>,
    ) -> Option<Job> {
        let Some(rest) = rest else { return Some(self.whole(job)) };
        if let (Some(request), Ok(response)) = (self.0.get_mut(&job.id), answer) {
            request.in_flight -= 1;
            request.job.go_on(response, rest);
        }
        None
    }

    /// The request of which this job may be a part. It is forgotten here.
    pub(super) fn whole(&mut self, job: Job) -> Job {
        self.0.remove(&job.id).map_or(job, |request| request.job)
    }

    /// All requests, each from the first part on that is not committed.
    pub(super) fn into_jobs(self) -> impl Iterator<Item = Job> {
        self.0.into_values().map(|request| request.job)
    }
}

#[cfg(test)]
mod tests {
    use tokio::time::Instant;

    use super::*;
    use quorate_api::error::Error;
    use quorate_api::wire::proto::etcd::{DeleteRangeRequest, DeleteRangeResponse};
    use quorate_api::wire::request::EtcdResponse;

    fn deletion_from(key: &'static str) -> EtcdCommand {
        EtcdCommand::DeleteRange(DeleteRangeRequest { key: key.into(), ..Default::default() })
    }

    fn answer(deleted: i64) -> EtcdAnswer {
        Ok(EtcdResponse::DeleteRange(DeleteRangeResponse { deleted, ..Default::default() }))
    }

    fn id(number: u8) -> RequestId {
        RequestId([number; 16])
    }

    /// Evaluates the parts from `a`, `b` and `c` on.
    fn three_parts(requests: &mut LongRequests, job: Job) -> [Job; 3] {
        let first = requests.evaluated(job, Some(&deletion_from("b")), id(2));
        let second = requests.next().unwrap();
        assert_eq!(second.command, deletion_from("b"));
        let second = requests.evaluated(second, Some(&deletion_from("c")), id(3));
        let third = requests.next().unwrap();
        let third = requests.evaluated(third, None, id(4));
        assert!(!requests.has_next());
        [first, second, third]
    }

    #[tokio::test]
    async fn a_long_request_is_answered_with_the_sum_of_its_parts() {
        let (job, reply) = Job::of_client(id(1), deletion_from("a"), Instant::now());
        let mut requests = LongRequests::default();
        let [first, second, third] = three_parts(&mut requests, job);
        assert!(requests.committed(first, &answer(5), Some(deletion_from("b"))).is_none());
        assert!(requests.committed(second, &answer(5), Some(deletion_from("c"))).is_none());
        let request = requests.committed(third, &answer(2), None).unwrap();
        request.answer(answer(2));
        assert_eq!(reply.await.unwrap(), Ok(answer(12)));
    }

    #[tokio::test]
    async fn a_long_request_continues_behind_the_last_committed_part() {
        let (job, reply) = Job::of_client(id(1), deletion_from("a"), Instant::now());
        let mut requests = LongRequests::default();
        let [first, second, third] = three_parts(&mut requests, job);
        requests.committed(first, &answer(5), Some(deletion_from("b")));
        let request = requests.whole(second);
        assert_eq!(request.command, deletion_from("b"));
        assert!(!requests.whole(third).is_of_client(), "the request is returned once");
        // An error without effect would make its node send the whole request again.
        request.fail(Error::unavailable("the keyspace", "its leader has changed"));
        assert!(matches!(reply.await.unwrap(), Err(Error::Unknown { request, .. }) if request == id(1)));
    }
}
