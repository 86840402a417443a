//! Calls whose method, argument and response the compiler checks. See [`interface!`](crate::interface).

use crate::{Context, Entities, Error, TestKit};
use serde::Serialize;
use serde::de::DeserializeOwned;

/// What a typed call is made through: [`Entities`], a [`TestKit`], or a handler's [`Context`].
#[derive(Clone, Copy)]
pub enum Caller<'a> {
    /// A caller outside the application.
    Outside(&'a Entities),
    /// Another entity.
    Handler(&'a Context),
}

impl<'a> From<&'a Entities> for Caller<'a> {
    fn from(entities: &'a Entities) -> Self {
        Caller::Outside(entities)
    }
}

impl<'a> From<&'a TestKit> for Caller<'a> {
    fn from(kit: &'a TestKit) -> Self {
        Caller::Outside(kit)
    }
}

impl<'a> From<&'a Context> for Caller<'a> {
    fn from(context: &'a Context) -> Self {
        Caller::Handler(context)
    }
}

impl Caller<'_> {
    /// For the code that [`interface!`](crate::interface) generates.
    #[doc(hidden)]
    pub async fn request<R: DeserializeOwned>(
        self,
        entity: &str,
        method: &str,
        argument: impl Serialize,
        is_read_only: bool,
    ) -> Result<R, Error> {
        match self {
            Caller::Outside(entities) if is_read_only => entities.read(entity, method, argument).await,
            Caller::Outside(entities) => entities.call(entity, method, argument).await,
            Caller::Handler(context) if is_read_only => context.read(entity, method, argument).await,
            Caller::Handler(context) => context.call(entity, method, argument).await,
        }
    }
}

/// Declares an entity type's handlers once, for the members and for the callers.
///
/// It defines a reference to one entity, with a method for each handler. The reference's `entity_type()` has the
/// handlers of the same names, whose signatures must match.
///
/// ```
/// use holdfast_entity::{Context, Result, TestKit, interface};
///
/// #[derive(Default, serde::Serialize, serde::Deserialize)]
/// struct Counter(i64);
///
/// impl Counter {
///     async fn add(&mut self, _: &mut Context, amount: i64) -> Result<i64> {
///         self.0 += amount;
///         Ok(self.0)
///     }
/// }
///
/// interface! {
///     struct CounterRef for Counter = "counter" {
///         fn add(i64) -> i64;
///     }
/// }
///
/// # tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap().block_on(async {
/// let kit = TestKit::new(CounterRef::entity_type());
/// assert_eq!(CounterRef::new(&kit, "a").add(2).await, Ok(2));
/// # });
/// ```
///
/// An interface that differs from its handler does not compile:
///
/// ```compile_fail,E0277
/// # use holdfast_entity::{Context, Result, interface};
/// # #[derive(Default, serde::Serialize, serde::Deserialize)]
/// # struct Counter;
/// # impl Counter {
/// #     async fn add(&mut self, _: &mut Context, amount: i64) -> Result<i64> { Ok(amount) }
/// # }
/// interface! {
///     struct CounterRef for Counter = "counter" {
///         fn add(String) -> i64;
///     }
/// }
/// ```
#[macro_export]
macro_rules! interface {
    (
        $(#[$attribute:meta])*
        $visibility:vis struct $reference:ident for $state:ty = $name:literal {
            $($(#[$method_attribute:meta])* fn $method:ident($argument:ty) -> $response:ty;)*
        }
    ) => {
        $(#[$attribute])*
        #[derive(Clone)]
        $visibility struct $reference<'a> {
            caller: $crate::Caller<'a>,
            entity: ::std::string::String,
            is_read_only: bool,
        }

        #[allow(dead_code, reason = "a program may only host the type, or only call it")]
        impl<'a> $reference<'a> {
            /// Defines the type with the handlers of this interface.
            $visibility fn entity_type() -> $crate::EntityType<$state> {
                $crate::EntityType::new($name)
                    $(.method::<$argument, $response>(::std::stringify!($method), <$state>::$method))*
            }

            /// Refers to the entity of this type with the ID `id`. Its calls are durable.
            $visibility fn new(caller: impl ::std::convert::Into<$crate::Caller<'a>>, id: &str) -> Self {
                Self {
                    caller: caller.into(),
                    entity: ::std::format!("{}/{id}", $name),
                    is_read_only: false,
                }
            }

            /// Makes the calls read-only and linearizable.
            #[must_use]
            $visibility fn read_only(self) -> Self {
                Self { is_read_only: true, ..self }
            }

            $(
                $(#[$method_attribute])*
                $visibility async fn $method(
                    &self,
                    argument: $argument,
                ) -> ::std::result::Result<$response, $crate::Error> {
                    let method = ::std::stringify!($method);
                    self.caller.request(&self.entity, method, argument, self.is_read_only).await
                }
            )*
        }
    };
}

#[cfg(test)]
mod tests {
    use crate::{Context, ErrorKind, Result, TestKit};

    #[derive(Default, serde::Serialize, serde::Deserialize)]
    struct Counter(i64);

    impl Counter {
        async fn add(&mut self, _: &mut Context, amount: i64) -> Result<i64> {
            self.0 += amount;
            Ok(self.0)
        }

        async fn pass_on(&mut self, ctx: &mut Context, id: String) -> Result<i64> {
            Ok(CounterRef::new(&*ctx, &id).add(self.0).await?)
        }
    }

    interface! {
        struct CounterRef for Counter = "counter" {
            fn add(i64) -> i64;
            fn pass_on(String) -> i64;
        }
    }

    #[tokio::test(start_paused = true)]
    async fn references_call_from_outside_and_from_handlers() {
        let kit = TestKit::new(CounterRef::entity_type());
        let first = CounterRef::new(&kit, "a");
        assert_eq!(first.add(2).await, Ok(2));
        assert_eq!(first.pass_on("b".to_owned()).await, Ok(2));
        let second = CounterRef::new(&kit, "b").read_only();
        assert_eq!(second.add(0).await, Ok(2));
        assert_eq!(second.add(1).await.unwrap_err().kind, ErrorKind::Invalid);
    }
}
