//! Copies the TOTP methods of login MFA with their ids, and the login enforcements.
//!
//! No server returns the secrets of entities. So the clients of a copied enforcement cannot log in
//! until they have enrolled again.

use serde_json::{Value, json};

use super::{
    Change, CopyResult, MISSING, Migration,
    api::{Api, is_outage},
    documents::{Fields, describe_differences, differences, document, object, text},
    identity::names,
    only_in_target,
};
use crate::cli::RequestError;

const METHODS: &str = "identity/mfa/method/";
const ENFORCEMENTS: &str = "identity/mfa/login-enforcement/";

const ENROL: &str =
    "TOTP secrets cannot be read; these clients cannot log in until they have enrolled in the target";

impl Migration<'_, '_> {
    /// Copies the methods and the enforcements of login MFA.
    pub async fn copy_mfa(&self) -> Result<(), RequestError> {
        self.check_folder("MFA methods", METHODS, Self::copy_mfa_method).await?;
        self.check_folder("MFA enforcements", ENFORCEMENTS, Self::copy_enforcement).await
    }

    async fn copy_mfa_method(&self, path: &str) -> Result<CopyResult, RequestError> {
        let target = self.target.read(path).await?;
        let Some(source) = self.source.read(path).await?.map(without_namespace) else {
            return Ok(only_in_target(target.is_some()));
        };
        let mut body = Value::from(source);
        if body["type"] != "totp" {
            let kind = text(&body, "type");
            return Ok(CopyResult::Failed(format!("MFA methods of type {kind} are not copied; use TOTP")));
        }
        // Vault omits this field if it is false.
        body["enable_self_enrollment"] = (body["enable_self_enrollment"] == true).into();
        let change = match target.map(|target| differences(&object(&body), &target)) {
            None => Change::Add(MISSING),
            Some(differing) if differing.is_empty() => return Ok(CopyResult::Unchanged),
            Some(differing) => Change::Replace(describe_differences(&differing)),
        };
        (body["method_id"], body["method_name"]) = (body["id"].take(), body["name"].take());
        self.apply(path, change, self.target.write("identity/import/mfa-method", &body)).await
    }

    async fn copy_enforcement(&self, path: &str) -> Result<CopyResult, RequestError> {
        let target = enforcement(&self.target, path).await?;
        let Some(mut source) = enforcement(&self.source, path).await? else {
            return Ok(only_in_target(target.is_some()));
        };
        self.translate_enforcement(&mut source, target.as_ref()).await?;
        let is_missing = target.is_none();
        let result = match self.copy_fields(path, path, Some(source), target).await {
            Err(error) if is_missing && !is_outage(&error) => CopyResult::Failed(format!(
                "{}; these clients would log in without MFA, so create an enforcement with this name in the target",
                error.cause()
            )),
            result => result?,
        };
        // A later run cannot tell who has enrolled.
        match result {
            CopyResult::Copied => self.report(path, ENROL),
            _ => self.note(ENFORCEMENTS, ENROL),
        }
        Ok(result)
    }

    /// Keeps only the mounts and methods that the target has. The others have their own reports.
    async fn translate_enforcement(
        &self,
        source: &mut Fields,
        target: Option<&Fields>,
    ) -> Result<(), RequestError> {
        let list = |fields: &Fields, name: &str| fields.get(name).map(names).unwrap_or_default();
        let (mut methods, existing) = (list(source, "mfa_method_ids"), self.target.list(METHODS).await?);
        methods.retain(|id| existing.contains(id));
        // The operator has chosen a replacement for a method that is not copied.
        if let Some(target) = target.filter(|_| methods.is_empty()) {
            methods = list(target, "mfa_method_ids");
        }
        let mounts = self.accessors.borrow();
        let copied =
            || mounts.iter().filter(|(_, mount)| mount.target_accessor.is_some() && mount.kind != "token");
        let (accessors, mut types) =
            (list(source, "auth_method_accessors"), list(source, "auth_method_types"));
        types.retain(|kind| copied().any(|(_, mount)| mount.kind == *kind));
        let accessors = copied().filter(|(old, _)| accessors.contains(*old));
        let accessors: Value = accessors.map(|(_, mount)| mount.target_accessor.clone()).collect();
        source.insert("mfa_method_ids".to_owned(), json!(methods));
        source.insert("auth_method_accessors".to_owned(), json!(names(&accessors)));
        source.insert("auth_method_types".to_owned(), json!(types));
        Ok(())
    }
}

/// Reads an enforcement with sorted lists. Clients know it by its name, so it gets a new id.
async fn enforcement(api: &Api, path: &str) -> Result<Option<Fields>, RequestError> {
    let Some(mut fields) = document(api, path).await?.map(without_namespace) else { return Ok(None) };
    fields.remove("id");
    for list in fields.values_mut().filter(|value| value.is_array() || value.is_null()) {
        *list = json!(names(list));
    }
    Ok(Some(fields))
}

fn without_namespace(mut fields: Fields) -> Fields {
    fields.retain(|name, _| !name.starts_with("namespace_"));
    fields
}
