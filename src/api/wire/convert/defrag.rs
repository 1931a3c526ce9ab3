//! Converts the messages of `Administration.Defrag`. Pure.

use quorate_base::types::ClusterId;
use quorate_base::types::defrag::{DefragAnswer, DefragRequest};

use crate::error::Result;
use crate::wire::convert::kv::ForCluster;
use crate::wire::convert::{cluster_bytes, decode_cluster_id, decode_node_id, required};
use crate::wire::proto::v1;

pub fn request_out(request: DefragRequest, cluster: Option<ClusterId>) -> v1::DefragRequest {
    v1::DefragRequest {
        cluster_id: cluster_bytes(cluster),
        node: request.node.0,
        force: request.force,
        ticket: request.ticket,
    }
}

pub fn request_of(message: v1::DefragRequest) -> Result<ForCluster<DefragRequest>> {
    let node = required("node", decode_node_id(message.node))?;
    Ok((DefragRequest::new(node, message.force, message.ticket), decode_cluster_id(&message.cluster_id)?))
}

pub fn answer_out(answer: DefragAnswer) -> v1::DefragResponse {
    let DefragAnswer { ticket, obstacle, engine_bytes, returned_bytes, .. } = answer;
    v1::DefragResponse { ticket, obstacle, engine_bytes, returned_bytes }
}

pub fn answer_of(message: v1::DefragResponse) -> DefragAnswer {
    let mut answer = DefragAnswer::default();
    answer.ticket = message.ticket;
    answer.obstacle = message.obstacle;
    answer.engine_bytes = message.engine_bytes;
    answer.returned_bytes = message.returned_bytes;
    answer
}
