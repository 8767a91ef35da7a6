//! Runs an operation with a key: on the fields of a request, or on each item of its `batch_input`.
//!
//! An operation has two steps. The first reads the versions that it needs, in the transaction, and
//! returns a [`Job`]. The job only computes. Short jobs run at once. Long ones run on another
//! thread, and their results count only if the key has not changed meanwhile. A long batch runs in
//! slices, and other clients get their turn between them.

use std::sync::Arc;

use keystead_keys::{Key, KeyType, SLOW_STACK_BYTES, STACK_BYTES};
use serde_json::{Map, Value};

use super::{hsm, store};
use crate::{
    framework::{EngineRequest, MountView},
    logical::{ApiError, HandlerResult, Logical, ResponseBody, json},
    secret::wiping_stack,
    state::{CpuQueue, Preparation, blocking_if, preparing_client, run_on_cpu},
};

/// Maximum number of items in a batch.
const MAX_ITEMS: usize = 10_000;
/// Maximum estimated duration of a batch in microseconds.
const MAX_COST_US: usize = 10_000_000;
/// Maximum estimated duration in microseconds of work that runs on the thread of its request.
const MAX_INLINE_COST_US: usize = 500;

/// Estimated duration of a slice in microseconds.
const SLICE_US: usize = 20_000;

/// A JSON object: the fields of one item, or its result.
pub type Item = Map<String, Value>;

/// The computation for one item.
pub type Job = Box<dyn FnOnce() -> Result<Output, ApiError> + Send>;

/// The job of each item, or the reason why it has none.
type Jobs = Vec<Result<Job, ApiError>>;

/// A function that reads the key versions for one item, and returns the job of that item.
type JobBuilder<'a> = dyn Fn(&Arc<Key>, &Item, &mut MountView) -> Result<Job, ApiError> + 'a;

/// The result of one item.
pub struct Output {
    /// Its fields in the response.
    pub data: Item,
    /// A warning for the whole response.
    pub warning: Option<&'static str>,
}

impl From<Item> for Output {
    fn from(data: Item) -> Self {
        Self { data, warning: None }
    }
}

/// An operation with a key, and the form of its response.
#[derive(Clone, Default)]
pub struct KeyOperation {
    /// The label in metrics.
    pub name: &'static str,
    /// The error if the key does not exist.
    pub missing_key: &'static str,
    /// Whether the work is a hash, whatever the type of the key.
    pub is_hmac: bool,
    /// Whether the work needs only the public key.
    pub is_public: bool,
    /// The status of a batch in which some items have failed, but not all. `None` means 200, also
    /// if all have failed.
    pub partial_failure_status: Option<u16>,
    /// A field that each result in a batch has, with its value unless the item gives it another.
    pub in_each_result: Option<(&'static str, Value)>,
}

/// The items of a request.
pub struct Items<'a> {
    /// The fields of each item. Without `batch_input`, the request is the only item.
    pub fields: Vec<&'a Item>,
    /// Whether the request has `batch_input`.
    pub is_batch: bool,
}

impl<'a> Items<'a> {
    /// Returns the items of a request.
    ///
    /// # Errors
    /// [`ApiError::Invalid`] for a batch that is empty, too long, or not a list of objects.
    pub fn of(request: &EngineRequest<'a>) -> Result<Self, ApiError> {
        let malformed = || ApiError::invalid("failed to parse batch input: it must be a list of objects");
        let items = match request.original.data.get("batch_input") {
            None | Some(Value::Null) => return Ok(Self::only(request)),
            Some(batch) => batch.as_array().ok_or_else(malformed)?,
        };
        if items.is_empty() {
            return Err(ApiError::invalid("missing batch input to process"));
        }
        if items.len() > MAX_ITEMS {
            return Err(too_many_items(MAX_ITEMS));
        }
        let fields = items.iter().map(Value::as_object).collect::<Option<_>>().ok_or_else(malformed)?;
        Ok(Self { fields, is_batch: true })
    }

    /// Returns a request as its only item.
    pub fn only(request: &EngineRequest<'a>) -> Self {
        Self { fields: vec![&request.original.data], is_batch: false }
    }

    /// Returns the number of items in which a field is a text that is not empty.
    pub fn count_with(&self, field: &str) -> usize {
        self.fields.iter().filter(|item| !text(item, field).is_empty()).count()
    }
}

impl KeyOperation {
    /// Runs the operation with the key in the path of the request. `job` builds the job of an item.
    pub fn run(
        self,
        request: &EngineRequest<'_>,
        items: &Items<'_>,
        view: &mut MountView,
        job: impl Fn(&Arc<Key>, &Item, &mut MountView) -> Result<Job, ApiError>,
    ) -> HandlerResult {
        let name = request.param("name");
        let key = store::require(name, self.missing_key, view)?;
        let cost_us = self.cost_us(&key, items)?;
        if cost_us <= MAX_INLINE_COST_US {
            return self.run_inline(&key, items, view, job);
        }
        view.prepare(|view| {
            let hsm = self.hsm(&key).map(|name| hsm::find(name, view)).transpose()?;
            let (references, mut jobs) = self.jobs(&key, items, view, &job)?;
            let (is_batch, slice_len) = (items.is_batch, (jobs.len() * SLICE_US).div_ceil(cost_us));
            let is_on_cpu = hsm.is_none();
            Ok(Preparation::new(async move {
                let mut outputs = Vec::new();
                while !jobs.is_empty() && !outputs.last().is_some_and(ends_batch) {
                    let slice: Vec<_> = jobs.drain(..slice_len.min(jobs.len())).collect();
                    outputs.extend(match &hsm {
                        Some(hsm) => hsm::run(hsm, || run_jobs(slice)).await?,
                        None => {
                            let work = || wiping_stack::<SLOW_STACK_BYTES, _>(|| run_jobs(slice));
                            run_on_cpu(CpuQueue::KeyOperations, &preparing_client(), work).await?
                        }
                    });
                }
                self.respond(references, outputs, is_batch)
            })
            .only_on_cpu(is_on_cpu))
        })?;
        view.prepared()
    }

    /// Runs the operation in the transaction.
    ///
    /// Use it for a key that this transaction creates. Slow work would run the request again, and
    /// that run would create another key.
    pub fn run_inline(
        self,
        key: &Arc<Key>,
        items: &Items<'_>,
        view: &mut MountView,
        job: impl Fn(&Arc<Key>, &Item, &mut MountView) -> Result<Job, ApiError>,
    ) -> HandlerResult {
        let is_long = self.cost_us(key, items)? > MAX_INLINE_COST_US;
        let (references, jobs) = self.jobs(key, items, view, &job)?;
        let work = || self.respond(references, run_jobs(jobs), items.is_batch);
        blocking_if(is_long, || match key.key_type.is_asymmetric() {
            true => wiping_stack::<SLOW_STACK_BYTES, _>(work),
            false => wiping_stack::<STACK_BYTES, _>(work),
        })
    }

    /// Returns the references and the jobs of all items.
    fn jobs(
        &self,
        key: &Arc<Key>,
        items: &Items<'_>,
        view: &mut MountView,
        job: &JobBuilder<'_>,
    ) -> Result<(Vec<String>, Jobs), ApiError> {
        key.check_enabled().inspect_err(|_| self.count("error", items.fields.len()))?;
        Ok(items.fields.iter().map(|item| (text(item, "reference").to_owned(), job(key, item, view))).unzip())
    }

    fn respond(
        &self,
        references: Vec<String>,
        outputs: Vec<Result<Output, ApiError>>,
        is_batch: bool,
    ) -> HandlerResult {
        let (mut response, mut results, mut failures) = (Logical::default(), Vec::new(), 0);
        for (reference, output) in references.into_iter().zip(outputs) {
            let mut data = match output {
                Ok(Output { data, warning }) => {
                    if let Some(warning) =
                        warning.filter(|new| !response.warnings.iter().any(|old| old == new))
                    {
                        response.warnings.push(warning.to_owned());
                    }
                    data
                }
                Err(error) if is_batch && is_fault_of_item(&error) => {
                    failures += 1;
                    json::object([("error", error.to_string().into())])
                }
                Err(error) => {
                    self.count("error", 1);
                    return Err(error);
                }
            };
            if is_batch {
                data.insert("reference".to_owned(), reference.into());
                if let Some((name, value)) = &self.in_each_result {
                    data.entry(*name).or_insert_with(|| value.clone());
                }
            }
            results.push(data);
        }
        self.count("ok", results.len() - failures);
        if failures > 0 {
            self.count("error", failures);
            response.status =
                self.partial_failure_status.map(|status| if failures < results.len() { status } else { 400 });
        }
        response.data = match is_batch {
            true => Some(json::object([("batch_results", results.into())])),
            false => results.pop(),
        };
        Ok(ResponseBody::Logical(response))
    }

    fn count(&self, result: &'static str, items: usize) {
        metrics::counter!("keystead_transit_operations_total", "operation" => self.name, "result" => result)
            .increment(items as u64);
    }

    /// Returns the name of the HSM that the work calls, if it calls one.
    fn hsm<'k>(&self, key: &'k Key) -> Option<&'k str> {
        key.hsm.as_deref().filter(|_| !self.is_hmac && !self.is_public)
    }

    /// Estimates the duration of the work in microseconds.
    ///
    /// # Errors
    /// [`ApiError::Invalid`] for a batch that would take too long.
    fn cost_us(&self, key: &Key, items: &Items<'_>) -> Result<usize, ApiError> {
        let item_us = match key.key_type {
            // It is never inline, because the call waits.
            _ if self.hsm(key).is_some() => 10_000,
            _ if self.is_hmac || !key.key_type.is_asymmetric() => 2,
            KeyType::Rsa4096 => 5_000,
            KeyType::Rsa3072 => 2_000,
            key_type if key_type.is_slow() => 1_000,
            _ => 60,
        };
        if items.fields.len() * item_us > MAX_COST_US {
            return Err(too_many_items(MAX_COST_US / item_us));
        }
        let texts = items.fields.iter().flat_map(|item| item.values()).filter_map(Value::as_str);
        Ok(items.fields.len() * item_us + texts.map(str::len).sum::<usize>() / 500)
    }
}

/// Runs jobs, until one ends the batch.
fn run_jobs(jobs: Jobs) -> Vec<Result<Output, ApiError>> {
    let mut outputs = Vec::with_capacity(jobs.len());
    for job in jobs {
        outputs.push(job.and_then(|job| job()));
        if outputs.last().is_some_and(ends_batch) {
            break;
        }
    }
    outputs
}

fn ends_batch(output: &Result<Output, ApiError>) -> bool {
    output.as_ref().is_err_and(|error| !is_fault_of_item(error))
}

/// Whether an error concerns one item. Any other error ends the whole batch.
fn is_fault_of_item(error: &ApiError) -> bool {
    matches!(error, ApiError::Invalid(_) | ApiError::Key(crate::logical::KeyErrorCode::InvalidCiphertext, _))
}

fn too_many_items(maximum: usize) -> ApiError {
    ApiError::invalid(format!("batch_input has too many items: send at most {maximum} in one request"))
}

fn text<'a>(item: &'a Item, field: &str) -> &'a str {
    item.get(field).and_then(Value::as_str).unwrap_or_default()
}
