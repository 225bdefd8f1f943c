"""The Django backend under the name `primacy`, which django-environ takes from a URL's scheme."""

from primacy.integrations.django.base import DatabaseWrapper as DatabaseWrapper
