//! The gRPC service `KV` of the etcd API.

use tonic::{Request, Response, Status, async_trait};

use quorate_api::etcd::check;
use quorate_api::etcd::rights::Need;
use quorate_api::wire::convert::etcd::{error_status, refusal_status};
use quorate_api::wire::proto::etcd::kv_server::Kv;
use quorate_api::wire::proto::etcd::request_op::Request as Operation;
use quorate_api::wire::proto::etcd::response_op::Response as Answer;
use quorate_api::wire::proto::etcd::{
    CompactionRequest, CompactionResponse, DeleteRangeRequest, DeleteRangeResponse, PutRequest, PutResponse,
    RangeRequest, RangeResponse, TxnRequest, TxnResponse,
};
use quorate_api::wire::request::EtcdCommand;

use crate::ports::endpoint::caller_of;
use crate::ports::grpc::etcd::{EtcdService, refused};

#[async_trait]
impl Kv for EtcdService {
    async fn range(&self, request: Request<RangeRequest>) -> Result<Response<RangeResponse>, Status> {
        let RangeRequest { key, range_end, .. } = request.get_ref();
        self.check(&caller_of(&request), || [Need::read(key, range_end)])?;
        let (_permit, until) = self.admit(&request, 1).await?;

        let mut memory = self.answers.reservation();
        let read = self.api.range_within(request.get_ref(), &mut memory, until).await;
        let response = read.map_err(|error| error_status(&error))?.map_err(refusal_status)?;
        let header = self.api.header(response.header);

        let mut response = Response::new(RangeResponse { header, ..response });
        if let Some(unsent) = memory.into_unsent() {
            response.extensions_mut().insert(unsent);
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
        let response = self.command(&request, EtcdCommand::txn(request.get_ref().clone())).await?;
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
