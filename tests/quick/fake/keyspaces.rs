//! Keyspaces of the in-memory cluster. A scan of a hash keyspace returns all its keys in one page.

use quorate::error::{Error, Result};
use quorate::types::KeyRange;
use quorate::types::keyspace::{Definition, Keyspace, KeyspaceName, Layout};
use quorate::types::request::{KeyCondition, KeyValue, Mutation, Requirement, WriteAnswer, WriteKind};
use quorate::wire::request::{
    Get, KeyRequest, KeyResponse, KeyspaceRequest, Page, Request, Response, Scan, Unordered,
};

use super::State;

impl State {
    pub(super) fn create_keyspace(&mut self, keyspace: Keyspace) -> Result<()> {
        if self.keyspaces.iter().any(|known| known.keyspace.overlaps(&keyspace)) {
            return Err(Error::invalid("create_keyspace", "its prefix is taken"));
        }
        self.keyspaces.push(Definition { keyspace, retired: false });
        Ok(())
    }

    pub(super) fn delete_keyspace(&mut self, name: &KeyspaceName) -> Result<()> {
        let range = self.keyspace(name)?.range();
        if self.data.keys().any(|key| range.contains(key)) {
            return Err(Error::invalid("delete_keyspace", "it has keys"));
        }
        let mut known = self.keyspaces.iter_mut();
        let known = known.find(|known| known.keyspace.name == *name);
        known.unwrap().retired = true;
        Ok(())
    }

    fn keyspace(&self, name: &KeyspaceName) -> Result<Keyspace> {
        let mut known = self.keyspaces.iter().filter(|known| !known.retired);
        let known = known.find(|known| known.keyspace.name == *name);
        let name = name.to_string();
        known.map(|known| known.keyspace.clone()).ok_or(Error::NoKeyspace { name })
    }

    /// Translates the request to stored keys.
    pub(super) fn stored(&self, within: &KeyspaceRequest) -> Result<Request> {
        let keyspace = self.keyspace(&within.keyspace)?;
        let stored = |key: &[u8]| keyspace.stored_key(key);
        let all = |range: &KeyRange| match keyspace.layout {
            Layout::Ordered => keyspace.stored_range(range),
            Layout::Hash(_) => keyspace.range(),
        };
        let store_operation = |operation: &mut Mutation| {
            let (Mutation::Put { key, .. }
            | Mutation::PutWithTtl { key, .. }
            | Mutation::Delete { key }
            | Mutation::Add { key, .. }
            | Mutation::AddWithTtl { key, .. }) = operation;
            *key = stored(key);
        };
        let store_condition = |condition: &mut KeyCondition| {
            *condition = condition.clone().with_key(stored(condition.key()));
        };
        Ok(match within.request.clone() {
            KeyRequest::Get(get) => Request::Keys(KeyRequest::Get(Get { key: stored(&get.key), ..get })),
            KeyRequest::Scan(scan) => {
                Request::Keys(KeyRequest::Scan(Scan { range: all(&scan.range), ..scan }))
            }
            KeyRequest::Write(mut write) => {
                match &mut write.kind {
                    WriteKind::Range { range, .. } => {
                        *range = all(range);
                        if let Some(resume) = &within.resume {
                            range.start = keyspace.with_prefix(resume);
                        }
                    }
                    WriteKind::Keys { conditions, operations } => {
                        operations.iter_mut().for_each(store_operation);
                        conditions.iter_mut().for_each(store_condition);
                    }
                    WriteKind::WithRanges { .. } if keyspace.layout != Layout::Ordered => {
                        return Err(Error::invalid("conditions.no_other_keys", "not in a hash keyspace"));
                    }
                    WriteKind::WithRanges { requirements, operations } => {
                        operations.iter_mut().for_each(store_operation);
                        for requirement in requirements {
                            match requirement {
                                Requirement::Key(condition) => store_condition(condition),
                                Requirement::NoOtherKeys(range) => *range = all(range),
                            }
                        }
                    }
                }
                Request::Keys(KeyRequest::Write(write))
            }
            KeyRequest::BatchGet(_)
            | KeyRequest::ReadChanges(_)
            | KeyRequest::CheckRanges(_)
            | KeyRequest::KeyHistory(_)
            | KeyRequest::WatchShard(_)
            | KeyRequest::HoldHistory(_)
            | KeyRequest::BeginHistory(_)
            | KeyRequest::RaiseTimestamp(_) => {
                return Err(Error::invalid("keys", "not in this cluster"));
            }
        })
    }

    /// Translates the answer to the keys of the keyspace. Pages are read completely at once.
    pub(super) fn of_keyspace(&self, within: &KeyspaceRequest, mut response: Response) -> Result<Response> {
        let keyspace = self.keyspace(&within.keyspace)?;
        if let Response::Keys(KeyResponse::Write(WriteAnswer::Done { resume, .. }, _)) = &mut response {
            *resume = resume.as_ref().and_then(|stored| keyspace.strip_prefix(stored));
        }
        let Response::Keys(KeyResponse::Scan(page)) = response else {
            return Ok(response);
        };
        let items = page
            .items
            .into_iter()
            .map(|item| KeyValue { key: keyspace.user_key(&item.key).unwrap(), ..item });
        Ok(Response::Keys(KeyResponse::Scan(Page {
            items: items.collect(),
            rest: None,
            rest_snapshot: None,
            unordered: match keyspace.layout {
                Layout::Ordered => None,
                Layout::Hash(_) => Some(Unordered::default()),
            },
            ..page
        })))
    }
}
