//! The parameters `after` and `limit` of a LIST request, as in OpenBao.

use serde::Deserialize;
use serde_json::{Value, json};

use super::{ApiError, HandlerResult, Operation, Request, ResponseBody};

/// The part of a sorted list that a client asks for. The default is the whole list.
#[derive(Default)]
pub struct Page {
    /// The page has only keys that sort after this text. It need not be a key.
    pub after: String,
    /// Maximum number of keys. `None` for all.
    pub limit: Option<usize>,
}

#[derive(Deserialize)]
struct PageFields {
    after: Option<String>,
    limit: Option<i64>,
}

impl Page {
    /// The names of the query parameters.
    pub const FIELDS: [&str; 2] = ["after", "limit"];

    /// Removes the keys that are not on this page from the response to a LIST request.
    ///
    /// # Errors
    /// [`ApiError::NotFound`] if no key is left, as for an empty folder.
    pub fn select(&self, mut body: ResponseBody) -> HandlerResult {
        if self.after.is_empty() && self.limit.is_none() {
            return Ok(body);
        }
        let ResponseBody::Logical(logical) = &mut body else { return Ok(body) };
        let Some(data) = &mut logical.data else { return Ok(body) };
        let Some(Value::Array(all)) = data.get("keys") else { return Ok(body) };
        let keys = all.iter().filter_map(Value::as_str).filter(|key| *key > self.after.as_str());
        let mut keys: Vec<String> = keys.map(str::to_owned).collect();
        keys.sort_unstable();
        keys.truncate(self.limit.unwrap_or(usize::MAX));
        if keys.is_empty() {
            return Err(ApiError::NotFound);
        }
        if let Some(Value::Object(details)) = data.get_mut("key_info") {
            details.retain(|key, _| keys.binary_search(key).is_ok());
        }
        // `sys/policy` has the keys under this name, too.
        if let Some(policies) = data.get_mut("policies") {
            *policies = keys.clone().into();
        }
        data.insert("keys".to_owned(), keys.into());
        Ok(body)
    }

    /// Returns the parameters of a LIST request for an OpenAPI document.
    ///
    /// `required` is false if the path can be read, too.
    pub fn openapi_parameters(required: bool) -> Value {
        let parameter = |name: &str, description: &str, required: bool, schema: Value| json!({ "description": description, "in": "query", "name": name, "required": required, "schema": schema });
        let typed = |name: &str| json!({ "type": name });
        let list = if required { json!({ "type": "string", "enum": ["true"] }) } else { typed("string") };
        Value::Array(vec![
            parameter("list", "Return a list if `true`", required, list),
            parameter("after", "List only the keys that sort after this one", false, typed("string")),
            parameter("limit", "Maximum number of keys to list", false, typed("integer")),
        ])
    }
}

impl Request {
    /// Returns the page that a LIST request asks for. A `limit` of 0 or below means no limit.
    ///
    /// # Errors
    /// [`ApiError::Invalid`] if `after` is not a string, or `limit` is not an integer.
    pub fn page(&self) -> Result<Page, ApiError> {
        if self.operation != Operation::List {
            return Ok(Page::default());
        }
        let PageFields { after, limit } = super::fields::parse(&self.data)?;
        let limit = limit.and_then(|limit| usize::try_from(limit).ok());
        Ok(Page { after: after.unwrap_or_default(), limit: limit.filter(|limit| *limit > 0) })
    }

    /// Returns the names of the fields that every request with this operation may have.
    pub fn common_fields(&self) -> &'static [&'static str] {
        if self.operation == Operation::List { &Page::FIELDS } else { &[] }
    }
}
