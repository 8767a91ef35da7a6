//! Identity templates in the settings of a role, such as `{{identity.entity.name}}.example.com`.

use super::{EngineRequest, MountView};
use crate::{
    identity::{Identity, TemplateValue},
    logical::ApiError,
};

/// The values of templates for the client of one request. The default has no values.
#[derive(Default)]
pub struct Templates(Option<Identity>);

/// Why a template cannot be filled.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum TemplateError {
    /// The client has no entity, such as the root token.
    #[error("the token has no entity")]
    NoEntity,
    /// A `{{` has no `}}`.
    #[error("unbalanced templating characters")]
    Unbalanced,
    /// The entity has no such value.
    #[error("no value could be found for one of the template directives")]
    Missing,
    /// The value could stand for other names than itself.
    #[error("a value of the identity is empty, or has a wildcard, a comma or a control character")]
    NotAName,
}

impl Templates {
    /// Reads the entity and the groups of the client.
    ///
    /// # Errors
    /// When the state cannot be read.
    pub fn of(request: &EngineRequest<'_>, view: &mut MountView) -> Result<Self, ApiError> {
        match request.caller.filter(|token| !token.entity_id.is_empty()) {
            Some(token) => view.identity().identity_of(token).map(Self),
            None => Ok(Self(None)),
        }
    }

    /// Fills a name, a pattern or a list of them. Clients can influence the values, so a value that
    /// would widen it is an error.
    pub fn fill_name(&self, text: &str) -> Result<String, TemplateError> {
        let is_special = |c: char| matches!(c, '*' | '?' | ',') || c.is_control();
        self.fill(text, |value| !value.trim().is_empty() && !value.contains(is_special))
    }

    /// Fills a text that restricts nothing.
    pub fn fill_text(&self, text: &str) -> Result<String, TemplateError> {
        self.fill(text, |_| true)
    }

    fn fill(&self, text: &str, accepts: impl Fn(&str) -> bool) -> Result<String, TemplateError> {
        let (mut filled, mut rest) = (String::new(), text);
        while let Some((before, after)) = rest.split_once("{{") {
            let (name, after) = after.split_once("}}").ok_or(TemplateError::Unbalanced)?;
            match self.0.as_ref().ok_or(TemplateError::NoEntity)?.resolve(name.trim()) {
                Some(TemplateValue::Text(value)) if accepts(&value) => filled.extend([before, &value]),
                Some(TemplateValue::Text(_)) => return Err(TemplateError::NotAName),
                _ => return Err(TemplateError::Missing),
            }
            rest = after;
        }
        Ok(filled + rest)
    }
}
