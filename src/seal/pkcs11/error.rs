//! Converts errors of PKCS#11 modules to messages for the operator.

use cryptoki::error::{Error, RvError};

use super::protocol::Failure;

impl From<Error> for Failure {
    fn from(error: Error) -> Self {
        let text = describe(&error);
        match error {
            Error::LibraryLoading(_) | Error::MissingSymbol(_) => {
                Self::NeedsOperator(format!("cannot load the PKCS#11 module: {text}; check \"lib\""))
            }
            Error::Pkcs11(code, _) => from_code(code, text),
            Error::NullFunctionPointer | Error::NotSupported => {
                Self::NeedsOperator(format!("the module does not support a required function: {text}"))
            }
            _ => Self::Unavailable(text),
        }
    }
}

fn from_code(code: RvError, text: String) -> Failure {
    use RvError as E;
    match code {
        E::PinIncorrect | E::PinInvalid | E::PinLenRange => {
            Failure::PinRefused(format!("the token refused the PIN ({text})"))
        }
        E::PinLocked => {
            Failure::PinRefused(format!("the token is locked ({text}); its security officer must unlock it"))
        }
        E::PinExpired => Failure::PinRefused(format!("the PIN has expired ({text}); set a new one")),
        // SoftHSM also says this while the login of another process rewrites the token's file.
        E::UserPinNotInitialized => {
            Failure::Unavailable(format!("the token has no user PIN yet ({text}); set one"))
        }
        E::MechanismInvalid
        | E::MechanismParamInvalid
        | E::ArgumentsBad
        | E::KeyFunctionNotPermitted
        | E::KeyTypeInconsistent
        | E::KeySizeRange
        | E::CurveNotSupported
        | E::DomainParamsInvalid
        | E::DataLenRange
        | E::KeyNotWrappable
        | E::KeyUnextractable
        | E::TemplateIncomplete
        | E::TemplateInconsistent
        | E::AttributeValueInvalid
        | E::TokenWriteProtected
        | E::SessionReadOnly
        | E::FunctionNotSupported => Failure::NeedsOperator(format!(
            "the token does not support the configured key or mechanism: {text}"
        )),
        _ => Failure::Unavailable(format!("the token failed: {text}")),
    }
}

/// Describes an error of a PKCS#11 module in a few words.
/// The library's own messages are paragraphs.
pub(super) fn describe(error: &Error) -> String {
    match error {
        Error::Pkcs11(code, function) => format!("C_{function:?} = {code:?}"),
        Error::LibraryLoading(why) => why.to_string(),
        Error::MissingSymbol(symbol) => format!("it has no function {symbol}, so it is not a PKCS#11 module"),
        Error::NullFunctionPointer => "a function is missing".to_owned(),
        other => format!("{other:?}"),
    }
}

/// Whether the token rejected the parameters of a mechanism. It may accept other parameters.
pub(super) fn is_about_parameters(error: &Error) -> bool {
    matches!(error, Error::Pkcs11(RvError::ArgumentsBad | RvError::MechanismParamInvalid, _))
}
