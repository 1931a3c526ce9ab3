//! Converts the messages with which nodes form a cluster in `transport.proto`. Pure.

use bytes::Bytes;

use quorate_base::types::log::Acknowledgement;
use quorate_base::types::node::StartId;
use quorate_base::types::{ClusterId, Incarnation, ReplicaId};

use crate::error::Result;
use crate::wire::convert::transport::{position_of, position_out};
use crate::wire::convert::{cluster, optional_sixteen, required, sixteen, sixteen_bytes};
use crate::wire::proto::v1;
use crate::wire::request::{FormRequest, FormResponse, InitialNode, Introduction, Objection, Welcome};

pub fn form_out(request: FormRequest) -> v1::FormRequest {
    let confirmed = request.confirmed;
    v1::FormRequest {
        token: request.token,
        list: sixteen_bytes(request.list.0),
        from: Some(initial_node_out(request.from)),
        confirmed: confirmed.map_or_else(Bytes::new, |hash| sixteen_bytes(hash.0)),
        introduction: request.introduction.map(|it| encode_introduction(*it)),
    }
}

pub fn form_of(request: v1::FormRequest) -> Result<FormRequest> {
    Ok(FormRequest {
        token: request.token,
        list: ClusterId(sixteen("list", &request.list)?),
        from: initial_node_of(required("from", request.from)?)?,
        confirmed: optional_sixteen("confirmed", &request.confirmed)?.map(ClusterId),
        introduction: request.introduction.map(decode_introduction).transpose()?.map(Box::new),
    })
}

fn encode_introduction(introduction: Introduction) -> v1::Introduction {
    v1::Introduction {
        cluster_id: sixteen_bytes(introduction.cluster.0),
        member: Some(cluster::encode_member(introduction.member)),
        starts: introduction.starts.iter().map(|start| start.0).collect(),
        only_asked: introduction.dry_run,
        addresses_hash: introduction.addresses_hash,
    }
}

fn decode_introduction(introduction: v1::Introduction) -> Result<Introduction> {
    Ok(Introduction {
        cluster: ClusterId(sixteen("cluster_id", &introduction.cluster_id)?),
        member: cluster::decode_member(required("member", introduction.member)?)?,
        starts: introduction.starts.into_iter().map(StartId).collect(),
        dry_run: introduction.only_asked,
        addresses_hash: introduction.addresses_hash,
    })
}

fn encode_welcome(welcome: Welcome) -> v1::Welcome {
    let objection = welcome.objection.map(|objection| {
        let (member, outdated) = match objection {
            Objection::Runs(member) => (member, false),
            Objection::Outdated(member) => (member, true),
        };
        v1::Objection { member: Some(cluster::encode_member(member)), outdated }
    });
    v1::Welcome {
        from: Some(encode_introduction(welcome.from)),
        objection,
        members: welcome.members.into_iter().map(cluster::encode_member).collect(),
        acknowledged: welcome.acknowledged.into_iter().map(encode_acknowledgement).collect(),
    }
}

fn decode_welcome(welcome: v1::Welcome) -> Result<Welcome> {
    let objection = welcome.objection.map(|objection| {
        let member = cluster::decode_member(required("objection.member", objection.member)?)?;
        Ok(match objection.outdated {
            true => Objection::Outdated(member),
            false => Objection::Runs(member),
        })
    });
    let members = welcome.members.into_iter().map(cluster::decode_member);
    Ok(Welcome {
        from: decode_introduction(required("welcome.from", welcome.from)?)?,
        objection: objection.transpose()?,
        members: members.collect::<Result<_>>()?,
        acknowledged: welcome.acknowledged.into_iter().map(decode_acknowledgement).collect::<Result<_>>()?,
    })
}

fn encode_acknowledgement(
    Acknowledgement { replica, term, position }: Acknowledgement,
) -> v1::Acknowledgement {
    v1::Acknowledgement { replica: replica.0, term, position: Some(position_out(position)) }
}

fn decode_acknowledgement(message: v1::Acknowledgement) -> Result<Acknowledgement> {
    let position = position_of(required("acknowledged.position", message.position)?);
    Ok(Acknowledgement { replica: ReplicaId(message.replica), term: message.term, position })
}

pub fn formed_out(response: FormResponse) -> v1::FormResponse {
    use v1::form_response;
    let state = match response {
        FormResponse::Forming(request) => form_response::State::Forming(form_out(request)),
        FormResponse::Formed { token, cluster, initial_nodes, welcome } => {
            form_response::State::Formed(form_response::Formed {
                token,
                cluster_id: sixteen_bytes(cluster.0),
                founders: initial_nodes.into_iter().map(initial_node_out).collect(),
                welcome: welcome.map(|welcome| encode_welcome(*welcome)),
            })
        }
    };
    v1::FormResponse { state: Some(state) }
}

pub fn formed_of(response: v1::FormResponse) -> Result<FormResponse> {
    use v1::form_response::State;
    match required("state", response.state)? {
        State::Forming(request) => Ok(FormResponse::Forming(form_of(request)?)),
        State::Formed(formed) => Ok(FormResponse::Formed {
            token: formed.token,
            cluster: ClusterId(sixteen("cluster_id", &formed.cluster_id)?),
            initial_nodes: formed.founders.into_iter().map(initial_node_of).collect::<Result<_>>()?,
            welcome: formed.welcome.map(decode_welcome).transpose()?.map(Box::new),
        }),
    }
}

pub fn initial_node_out(initial_node: InitialNode) -> v1::Founder {
    v1::Founder {
        name: initial_node.name,
        incarnation: sixteen_bytes(initial_node.incarnation.0),
        node_address: initial_node.node_address,
        client_address: initial_node.client_address,
    }
}

pub fn initial_node_of(initial_node: v1::Founder) -> Result<InitialNode> {
    Ok(InitialNode {
        name: initial_node.name,
        incarnation: Incarnation(sixteen("founder.incarnation", &initial_node.incarnation)?),
        node_address: initial_node.node_address,
        client_address: initial_node.client_address,
    })
}
