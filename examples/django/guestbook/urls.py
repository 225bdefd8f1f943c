from django.contrib import admin
from django.forms import modelform_factory
from django.shortcuts import redirect, render
from django.urls import path

from guestbook.models import Entry
from primacy.integrations.django import transactional

EntryForm = modelform_factory(Entry, fields=["text"])


@transactional
def add_entry(text):
    Entry.objects.create(text=text)


def index(request):
    form = EntryForm(request.POST or None)
    if form.is_valid():
        add_entry(form.cleaned_data["text"])
        return redirect("/")
    entries = Entry.objects.order_by("-id")[:20]
    return render(request, "index.html", {"form": form, "entries": entries})


urlpatterns = [path("", index), path("admin/", admin.site.urls)]
