//! The requests that this node is handling, for `sys/in-flight-req`.

use std::{collections::BTreeMap, pin::pin, sync::Arc};

use parking_lot::Mutex;
use serde_json::{Map, Value, json};

use crate::{
    barrier::MountId,
    logical::{Request, time::rfc3339},
};

/// Maximum number of requests in the list. Further requests are not listed.
const MAX_SHOWN: usize = 10_000;

/// The requests that this node is handling, by id.
#[derive(Default)]
pub(in crate::core) struct InFlightRequests(Arc<Mutex<BTreeMap<[u8; 16], InFlightRequest>>>);

/// A request in the response of `sys/in-flight-req`.
pub(in crate::core) struct InFlightRequest {
    id: [u8; 16],
    started_ms: u64,
    client_address: String,
    path: Box<str>,
    operation: &'static str,
}

impl InFlightRequest {
    /// Creates the list entry of a request that starts now.
    pub fn new(request: &Request) -> Self {
        Self {
            id: request.id.0,
            started_ms: keystead_raft::wall_ms(),
            client_address: request.client_address.clone(),
            path: request.path.as_str().into(),
            operation: request.operation.name(),
        }
    }
}

/// Removes a request from the list when it is dropped.
struct ListGuard {
    list: Arc<Mutex<BTreeMap<[u8; 16], InFlightRequest>>>,
    id: [u8; 16],
}

impl Drop for ListGuard {
    fn drop(&mut self) {
        self.list.lock().remove(&self.id);
    }
}

impl InFlightRequests {
    /// Runs `work`, which handles a request, and lists the request meanwhile.
    ///
    /// The request is in the list from the first time that it waits, because most requests never
    /// wait and all share one lock. With `list_at_start` it is in the list from the start.
    pub async fn track<T>(
        &self,
        request: InFlightRequest,
        list_at_start: bool,
        work: impl Future<Output = T>,
    ) -> T {
        let mut work = pin!(work);
        let mut request = Some(request);
        let mut listed = request.take_if(|_| list_at_start).map(|request| self.add(request));
        let done = std::future::poll_fn(|context| {
            let polled = work.as_mut().poll(context);
            if polled.is_pending()
                && let Some(request) = request.take()
            {
                listed = Some(self.add(request));
            }
            polled
        })
        .await;
        drop(listed);
        done
    }

    /// Adds a request to the list until the returned value is dropped.
    fn add(&self, request: InFlightRequest) -> ListGuard {
        let listed = ListGuard { list: Arc::clone(&self.0), id: request.id };
        let mut list = self.0.lock();
        if list.len() < MAX_SHOWN {
            list.insert(request.id, request);
        }
        listed
    }

    /// Returns the number of requests in the list.
    pub fn len(&self) -> usize {
        self.0.lock().len()
    }

    /// Returns the list as the response of `sys/in-flight-req`.
    ///
    /// The client id is empty, because the list has no tokens.
    pub fn to_json(&self) -> Value {
        let list = self.0.lock();
        let shown = list.iter().map(|(id, request)| {
            let document = json!({
                "client_id": "",
                "client_remote_address": request.client_address,
                "request_method": method(request.operation),
                "request_path": format!("/v1/{}", request.path),
                "start_time": rfc3339(request.started_ms),
            });
            (MountId(*id).to_string(), document)
        });
        Value::Object(shown.collect::<Map<_, _>>())
    }
}

/// The HTTP method of an operation. A POST is shown as PUT: they mean the same.
fn method(operation: &str) -> &'static str {
    match operation {
        "update" => "PUT",
        "patch" => "PATCH",
        "delete" => "DELETE",
        "list" => "LIST",
        _ => "GET",
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::logical::{Operation, RequestPath};

    #[tokio::test]
    async fn waiting_requests_are_listed() {
        let list = InFlightRequests::default();
        let path = RequestPath::from_encoded("secret/data/a").unwrap();
        let entry = || InFlightRequest::new(&Request::new(Operation::Update, path.clone()));
        assert_eq!(list.track(entry(), false, async { list.to_json() }).await, json!({}));
        let at_once = list.track(entry(), true, async { list.to_json() }).await;
        assert_eq!(at_once.as_object().unwrap().len(), 1);
        let waits = async {
            tokio::task::yield_now().await;
            list.to_json()
        };
        let shown = list.track(entry(), false, waits).await;
        let (id, request) = shown.as_object().unwrap().iter().next().unwrap();
        assert_eq!(id.len(), 36);
        assert_eq!(
            (&request["request_path"], &request["request_method"]),
            (&"/v1/secret/data/a".into(), &"PUT".into())
        );
        assert_eq!(list.to_json(), json!({}));
    }
}
