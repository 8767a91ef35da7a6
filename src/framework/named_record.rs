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
    /// The characters that can be inside of a name besides letters, digits and `_`. `None` allows any name.
    ///
    /// Vault's paths match no other names. A record that an earlier release has stored under one stays usable.
    const NAME_MARKS: Option<&'static str> = None;

    /// Returns the data of the response to a read.
    fn show(&self, view: &mut MountView) -> Result<Map<String, Value>, ApiError>;

    /// Reads the record with this name.
    fn load(name: &str, view: &mut MountView) -> Result<Option<Self>, ApiError> {
        check_name::<Self>(name, view)?;
        view.get(&path(Self::FOLDER, name))
    }

    /// Writes the record under this name.
    fn save(&self, name: &str, view: &mut MountView) -> Result<(), ApiError> {
        check_name::<Self>(name, view)?;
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
        check_name::<Self>(name(request), view)?;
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

fn check_name<R: NamedRecord>(name: &str, view: &mut MountView) -> Result<(), ApiError> {
    let Some(marks) = R::NAME_MARKS else { return Ok(()) };
    let is_word = |character: char| character.is_ascii_alphanumeric() || character == '_';
    let is_valid = name.starts_with(is_word)
        && name.ends_with(is_word)
        && name.chars().all(|character| is_word(character) || marks.contains(character));
    if is_valid || view.get::<R>(&path(R::FOLDER, name))?.is_some() {
        return Ok(());
    }
    Err(ApiError::UnsupportedPath { authenticated: true })
}
