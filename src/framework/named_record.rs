//! The handlers that all roles share: list, read, delete, and the check whether one exists.

use serde_json::{Map, Value};

use super::{EngineRequest, MountView, list_response, route};
use crate::logical::{ApiError, HandlerResult, ResponseBody, fields::NoFields, record::Record};

/// A record that clients manage by its name, such as a role or a user.
///
/// The name is the first variable in the path of a route, as in `role/{name}`.
pub trait NamedRecord: Record {
    /// The folder of the records.
    const FOLDER: &'static [&'static str];

    /// Returns the data of the response to a read.
    fn show(&self, view: &mut MountView) -> Result<Map<String, Value>, ApiError>;

    /// Reads the record with this name.
    fn load(name: &str, view: &mut MountView) -> Result<Option<Self>, ApiError> {
        view.get(&path(Self::FOLDER, name))
    }

    /// Writes the record under this name.
    fn save(&self, name: &str, view: &mut MountView) -> Result<(), ApiError> {
        view.put(&path(Self::FOLDER, name), self)
    }

    /// Reads the record that the path of a request names.
    fn find(request: &EngineRequest<'_>, view: &mut MountView) -> Result<Option<Self>, ApiError> {
        Self::load(name(request), view)
    }

    /// Whether the record that the path of a request names exists.
    fn exists(request: &EngineRequest<'_>, view: &mut MountView) -> Result<bool, ApiError> {
        Ok(Self::find(request, view)?.is_some())
    }

    /// Handles a listing of the names.
    fn list(request: &EngineRequest<'_>, _: NoFields, view: &mut MountView) -> HandlerResult {
        list_response(view.list_page(Self::FOLDER, &request.original.page()?)?)
    }

    /// Handles a read.
    fn read(request: &EngineRequest<'_>, _: NoFields, view: &mut MountView) -> HandlerResult {
        Self::find(request, view)?.ok_or(ApiError::NotFound)?.show(view).map(ResponseBody::data)
    }

    /// Handles a deletion. It deletes only this record, and succeeds if there is none.
    fn delete(request: &EngineRequest<'_>, _: NoFields, view: &mut MountView) -> HandlerResult {
        view.delete(&path(Self::FOLDER, name(request)))?;
        Ok(ResponseBody::NoContent)
    }
}

fn name<'a>(request: &EngineRequest<'a>) -> &'a str {
    route::params(request.route, request.path).next().map_or("", |(_, name)| name)
}

fn path<'a>(folder: &[&'a str], name: &'a str) -> Vec<&'a str> {
    [folder, &[name]].concat()
}
