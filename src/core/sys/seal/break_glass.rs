//! `sys/break-glass`: shares that unseal a vault whose seals are lost. The requests are like those
//! of Vault's rekey.

use crate::{
    core::{
        Core,
        node::{BreakGlassChange, BreakGlassRequest},
        pipeline::route::{Access, Action, FieldType, FieldTypes, Route, route},
    },
    logical::{
        error::ApiError,
        fields::Fields,
        request::{
            Operation::{self, Delete, Read, Update},
            Request,
        },
        response::ResponseBody,
    },
    secret::SecretString,
};

const CHANGE: Action = Action::Effect(|core, request, _| Box::pin(core.change_break_glass(request)));
const SHARE: FieldTypes = &[(FieldType::String, &["key", "nonce"])];

/// The endpoints below `sys/break-glass`.
pub(in crate::core) const ROUTES: &[Route] = &[
    route(
        "sys/break-glass",
        &[Read],
        Access::Token,
        Action::Read(|call, _| call.core.node.break_glass().map(ResponseBody::data)),
    )
    .only_fields(&[]),
    route("sys/break-glass/enable/init", &[Read, Update, Delete], Access::Sudo, CHANGE)
        .fields(&[(FieldType::Integer, &["secret_shares", "secret_threshold"])]),
    route("sys/break-glass/enable/update", &[Update], Access::Sudo, CHANGE).fields(SHARE),
    route("sys/break-glass/disable/init", &[Read, Update, Delete], Access::Sudo, CHANGE),
    route("sys/break-glass/disable/update", &[Update], Access::Sudo, CHANGE).fields(SHARE),
];

impl Core {
    /// Starts, continues or cancels a change of the break-glass shares.
    async fn change_break_glass(&self, request: &Request) -> Result<ResponseBody, ApiError> {
        let fields = Fields(&request.data);
        let path = request.path.as_str();
        let change = match path.starts_with("sys/break-glass/enable/") {
            true => BreakGlassChange::Enable,
            false => BreakGlassChange::Disable,
        };
        let asked = match request.operation {
            Operation::Read => BreakGlassRequest::Progress(change),
            Operation::Delete => BreakGlassRequest::Cancel(change),
            _ if path.ends_with("/update") => {
                let key = fields.text("key")?.filter(|key| !key.is_empty());
                let key =
                    key.ok_or_else(|| ApiError::invalid("'key' must be specified in request body as JSON"))?;
                let key = SecretString::new(key);
                BreakGlassRequest::Update { change, key, nonce: fields.text_or_empty("nonce")? }
            }
            _ => {
                let (shares, threshold) = (fields.count("secret_shares")?, fields.count("secret_threshold")?);
                BreakGlassRequest::Begin { change, shares, threshold }
            }
        };
        let answer = self.node.change_break_glass(asked).await?;
        Ok(match request.operation {
            Operation::Delete => ResponseBody::NoContent,
            _ => ResponseBody::data_and_top_level(answer),
        })
    }
}
