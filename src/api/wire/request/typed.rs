//! Requests with the types of their answers. Pure.
//!
//! The node answers an enum of requests with an enum of responses. [`requests`] declares both from one list, and for
//! each request a function that returns it as a [`TypedRequest`]. So a caller gets the answer itself, and only this file
//! converts it.

use crate::error::{Error, Result};
use crate::wire::request::{Request, Response};

/// An enum of requests.
pub trait Requests: Sized {
    /// The enum of their responses.
    type Response;
}

/// Requests that a node answers.
pub trait Audience: Requests {
    /// The request for the dispatcher.
    fn into_request(self) -> Request;

    /// The response to a request of this audience. `None`: it is for another one.
    fn response_in(response: Response) -> Option<Self::Response>;
}

/// A request and the type of its answer.
pub struct TypedRequest<A, Q: Requests> {
    pub request: Q,
    /// Finds the answer in the response. `None`: the response belongs to another request.
    answer: fn(Q::Response) -> Option<A>,
}

impl<A, Q: Requests> TypedRequest<A, Q> {
    /// A request whose answer `answer` finds in the response.
    pub fn new(request: Q, answer: fn(Q::Response) -> Option<A>) -> TypedRequest<A, Q> {
        TypedRequest { request, answer }
    }

    /// Puts the request in another form that has the same responses.
    pub fn map<P>(self, form: impl FnOnce(Q) -> P) -> TypedRequest<A, P>
    where
        P: Requests<Response = Q::Response>,
    {
        TypedRequest { request: form(self.request), answer: self.answer }
    }

    /// The request, and the function that finds its answer in the response.
    pub fn split(self) -> (Q, impl Fn(Q::Response) -> Result<A> + Copy + Send) {
        let TypedRequest { request, answer } = self;
        (request, move |response| answer(response).ok_or_else(of_another))
    }
}

impl<A, Q: Audience> TypedRequest<A, Q> {
    /// Like [`TypedRequest::split`], for the dispatcher.
    pub fn into_parts(self) -> (Request, impl Fn(Response) -> Result<A> + Copy + Send) {
        let TypedRequest { request, answer } = self;
        let answer = move |response| Q::response_in(response).and_then(answer).ok_or_else(of_another);
        (request.into_request(), answer)
    }
}

impl<R, Q: Requests<Response = R>> From<Q> for TypedRequest<R, Q> {
    /// A request of any kind, whose answer is the whole response.
    fn from(request: Q) -> TypedRequest<R, Q> {
        TypedRequest { request, answer: Some }
    }
}

impl<A, Q: Requests + Clone> Clone for TypedRequest<A, Q> {
    fn clone(&self) -> TypedRequest<A, Q> {
        TypedRequest { request: self.request.clone(), answer: self.answer }
    }
}

/// No node gives such a response.
fn of_another() -> Error {
    Error::Internal("the response belongs to another request".to_owned())
}

/// Declares requests and the types of their answers. Each line has the name of the function, the case of the enum with its
/// fields, and the fields of the response, if it has any.
macro_rules! requests {
    (
        $(#[$about:meta])*
        $Requests:ident => $Responses:ident $(in $audience:ident)?;
        $(
            $(#[$doc:meta])*
            $function:ident: $Kind:ident
                $(($($field:ident: $type:ty),+))?
                $({$($(#[$part_doc:meta])* $part:ident: $part_type:ty),+ $(,)?})?
                $(-> $($found:ident: $answer:ty),+)?;
        )*
    ) => {
        $(#[$about])*
        pub enum $Requests {
            $(
                $(#[$doc])*
                $Kind $(($($type),+))? $({$($(#[$part_doc])* $part: $part_type),+})?,
            )*
        }

        /// The responses to the requests with the same names.
        #[derive(Debug, Clone, PartialEq)]
        pub enum $Responses {
            $($Kind $(($($answer),+))?,)*
        }

        impl $crate::wire::request::Requests for $Requests {
            type Response = $Responses;
        }

        $(
            impl $crate::wire::request::Audience for $Requests {
                fn into_request(self) -> $crate::wire::request::Request {
                    $crate::wire::request::Request::$audience(self)
                }

                fn response_in(response: $crate::wire::request::Response) -> Option<$Responses> {
                    match response {
                        $crate::wire::request::Response::$audience(response) => Some(response),
                        _ => None,
                    }
                }
            }
        )?

        #[allow(unused_parens)]
        impl $Requests {
            $(
                $(#[$doc])*
                pub fn $function(
                    $($($field: $type),+)? $($($part: $part_type),+)?
                ) -> $crate::wire::request::TypedRequest<($($($answer),+)?), $Requests> {
                    let request = $Requests::$Kind $(($($field),+))? $({$($part),+})?;
                    $crate::wire::request::TypedRequest::new(request, |response| match response {
                        $Responses::$Kind $(($($found),+))? => Some(($($($found),+)?)),
                        _ => None,
                    })
                }
            )*
        }
    };
}

pub(crate) use requests;
