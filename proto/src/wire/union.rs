//! Tagged unions, encoded as `[tag, content]`. A tag is a small number that never changes.

/// Implements the encoding of an enum whose variants have one field each.
#[macro_export]
macro_rules! union {
    ($name:ident { $($tag:literal => $variant:ident($content:ty)),+ $(,)? }) => {
        impl serde::Serialize for $name {
            fn serialize<S: serde::Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
                match self {
                    $(Self::$variant(content) => {
                        <(u8, _) as serde::Serialize>::serialize(&($tag, content), serializer)
                    })+
                }
            }
        }

        impl<'de> serde::Deserialize<'de> for $name {
            fn deserialize<D: serde::Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
                struct Tagged;

                impl<'de> serde::de::Visitor<'de> for Tagged {
                    type Value = $name;

                    fn expecting(&self, formatter: &mut core::fmt::Formatter<'_>) -> core::fmt::Result {
                        formatter.write_str(concat!("[tag, content] of a ", stringify!($name)))
                    }

                    fn visit_seq<A: serde::de::SeqAccess<'de>>(self, mut seq: A) -> Result<$name, A::Error> {
                        use serde::de::Error as _;
                        let short = |position| A::Error::invalid_length(position, &"[tag, content]");
                        let tag: u8 = seq.next_element()?.ok_or_else(|| short(0))?;
                        match tag {
                            $($tag => {
                                let content: $content = seq.next_element()?.ok_or_else(|| short(1))?;
                                Ok($name::$variant(content))
                            })+
                            _ => Err(A::Error::custom("unknown tag")),
                        }
                    }
                }

                deserializer.deserialize_tuple(2, Tagged)
            }
        }
    };
}
