//! The gRPC service `KV` of the etcd API.

use futures::FutureExt as _;
use prost::Message;
use tonic::{Request, Response, Status, async_trait};

use quorate_api::etcd::check;
use quorate_api::etcd::rights;
use quorate_api::etcd::txn::{only_reads, returns_ranges};
use quorate_api::wire::convert::etcd::{error_status, refusal_status};
use quorate_api::wire::proto::etcd::kv_server::Kv;
use quorate_api::wire::proto::etcd::request_op::Request as Operation;
use quorate_api::wire::proto::etcd::response_op::Response as Answer;
use quorate_api::wire::proto::etcd::{
    CompactionRequest, CompactionResponse, DeleteRangeRequest, DeleteRangeResponse, PutRequest, PutResponse,
    RangeRequest, RangeResponse, TxnRequest, TxnResponse,
};
use quorate_api::wire::request::EtcdCommand;

use crate::etcd::wait_for_memory;
use crate::memory::budget::Claim;
use crate::memory::budgets::Receiver;
use crate::memory::room::{self, Fitted, Need};
use crate::ports::endpoint::caller_of;
use crate::ports::grpc::etcd::{EtcdService, refused};

/// The room that a transaction or a deletion claims if it returns ranges. A longer answer counts when it exists.
const RANGES_BYTES: usize = 4 * 1024 * 1024;

#[async_trait]
impl Kv for EtcdService {
    async fn range(&self, request: Request<RangeRequest>) -> Result<Response<RangeResponse>, Status> {
        let RangeRequest { key, range_end, .. } = request.get_ref();
        self.check(&caller_of(&request), || [rights::Need::read(key, range_end)])?;
        let (_permit, until) = self.admit(&request, 1).await?;

        let read = self.api.fitted_range(request.get_ref(), until).await;
        let Fitted { answer, exemption } = read.map_err(|error| error_status(&error))?;
        let response = answer.map_err(refusal_status)?;
        let header = self.api.header(response.header);

        let mut response = Response::new(RangeResponse { header, ..response });
        if let Some(exemption) = exemption {
            response.extensions_mut().insert(exemption);
        }
        Ok(response)
    }

    async fn put(&self, request: Request<PutRequest>) -> Result<Response<PutResponse>, Status> {
        if let Err(refusal) = check::put(request.get_ref()) {
            return refused(refusal);
        }
        let response = self.command(&request, EtcdCommand::put(request.get_ref().clone())).await?;
        let header = self.api.header(response.header);
        Ok(Response::new(PutResponse { header, ..response }))
    }

    async fn delete_range(
        &self,
        request: Request<DeleteRangeRequest>,
    ) -> Result<Response<DeleteRangeResponse>, Status> {
        if let Err(refusal) = check::delete_range(request.get_ref()) {
            return refused(refusal);
        }
        let DeleteRangeRequest { range_end, prev_kv, .. } = request.get_ref();
        let _room =
            if *prev_kv && !range_end.is_empty() { Some(self.room_for_ranges().await?) } else { None };
        let response = self.command(&request, EtcdCommand::delete_range(request.get_ref().clone())).await?;
        let revision = response.header.map_or(0, |header| header.revision);
        self.api.log_deletion(&caller_of(&request), request.get_ref(), response.deleted, revision);
        let header = self.api.header(response.header);
        Ok(Response::new(DeleteRangeResponse { header, ..response }))
    }

    async fn txn(&self, request: Request<TxnRequest>) -> Result<Response<TxnResponse>, Status> {
        if let Err(refusal) = check::txn(request.get_ref()) {
            return refused(refusal);
        }
        let response = self.fitted_txn(&request).await?;
        self.api.count_comparisons(request.get_ref(), response.succeeded);
        for (delete, deleted) in range_deletions(request.get_ref(), &response) {
            let revision = response.header.map_or(0, |header| header.revision);
            self.api.log_deletion(&caller_of(&request), delete, deleted, revision);
        }
        let header = self.api.header(response.header);
        Ok(Response::new(TxnResponse { header, ..response }))
    }

    async fn compact(
        &self,
        request: Request<CompactionRequest>,
    ) -> Result<Response<CompactionResponse>, Status> {
        let compaction = *request.get_ref();
        let response = self.command(&request, EtcdCommand::compact(compaction)).await?;
        if compaction.physical {
            self.closing.run_until_cancelled(self.api.remove_lists(compaction.revision)).await;
        }
        Ok(Response::new(CompactionResponse { header: self.api.header(response.header) }))
    }
}

impl EtcdService {
    /// Executes a transaction when the budget for answers has room for it.
    async fn fitted_txn(&self, request: &Request<TxnRequest>) -> Result<TxnResponse, Status> {
        let execute = || self.command(request, EtcdCommand::txn(request.get_ref().clone()));
        if returns_ranges(request.get_ref()) {
            let _room = self.room_for_ranges().await?;
            return execute().await;
        }
        if !only_reads(request.get_ref()) {
            return execute().await;
        }

        let need = Need { receiver: Receiver::Client, bytes_max: RANGES_BYTES, wait: wait_for_memory() };
        let bytes_of = |answer: &Result<TxnResponse, Status>| answer.as_ref().map_or(0, Message::encoded_len);
        let fitted = room::fit(self.api.budgets(), need, |_| execute().map(Ok).boxed(), bytes_of).await;
        fitted.map_err(|error| error_status(&error))?.answer
    }

    /// A change cannot be repeated if its answer is too long, so it waits for room first.
    async fn room_for_ranges(&self) -> Result<Claim, Status> {
        let budgets = self.api.budgets();
        let room =
            budgets.wait_for_room(budgets.large_answers(Receiver::Client), RANGES_BYTES, wait_for_memory());
        room.await.map_err(|error| error_status(&error))
    }
}

/// The deletions of ranges that a transaction has made, each with the number of its keys.
fn range_deletions<'a>(txn: &'a TxnRequest, response: &TxnResponse) -> Vec<(&'a DeleteRangeRequest, i64)> {
    let operations = if response.succeeded { &txn.success } else { &txn.failure };
    let mut deletions = Vec::new();
    for (operation, result) in operations.iter().zip(&response.responses) {
        match (&operation.request, &result.response) {
            (Some(Operation::RequestDeleteRange(delete)), Some(Answer::ResponseDeleteRange(done)))
                if !delete.range_end.is_empty() =>
            {
                deletions.push((delete, done.deleted));
            }
            (Some(Operation::RequestTxn(inner)), Some(Answer::ResponseTxn(done))) => {
                deletions.extend(range_deletions(inner, done));
            }
            _ => {}
        }
    }
    deletions
}
